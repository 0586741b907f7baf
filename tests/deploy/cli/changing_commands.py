"""Every command that changes a cluster, with the state that it needs and the events it leaves."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec

from coordinator.keyvalue import Delete
from coordinator.records import LastSiteRecord, LeftOutRecord, PauseRecord
from coordinator.runtime.clocks import wall_ms
from deploy.backup import archive_policy
from deploy.backup.retained import RetainedState
from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations import last_site_etcd
from deploy.operations.cutover import STEPS, Cutover, Step, StepRecord
from node.acquirers.held import HeldMessage
from node.ledger.windows import Act, Stop, Window, Windows, encode_windows

HOUR_MS = 3_600_000


@dataclass(frozen=True)
class Case:
    """`prepare` gets the `FakeCluster` and a monkeypatch. `{tmp}` is the folder of the files."""

    command: str
    arguments: str = ""
    events: tuple[str, ...] = ()
    prepare: Callable = lambda cluster, patch: None

    def __str__(self):
        return f"{self.command} {self.arguments} {self.prepare.__name__}".replace("<lambda>", "")


def paused(cluster, patch):
    cluster.etcd.set(cluster.keys.pause, PauseRecord("me", 0).to_json())


def without_site_a(cluster, patch):
    cluster.running -= {"a1", "a2", "a3"}
    cluster.remove_leader_key()


def standby_out_of_sync(cluster, patch):
    cluster.configure(in_sync={**cluster.configuration.in_sync, "b": frozenset()})


def only_site_b(cluster, patch):
    cluster.running = {"b1", "b2", "b3", "e2"}
    cluster.etcd.is_away = True

    def restart_alone(*_):
        cluster.process_changes.append("restart e2 alone")
        cluster.etcd.is_away = cluster.etcd.has_failed_for_good

    patch.setattr(last_site_etcd, "restart_alone", restart_alone)
    patch.setattr("deploy.cli.last_site.EtcdRecord", Mock())


def takeover_interrupted(cluster, patch):
    patch.setattr(ClusterStatus, "unfinished_takeover", "b")


def after_takeover(cluster, patch):
    record = LastSiteRecord("a", "", 3, frozenset(), commit_index=80, last_index=80)
    cluster.etcd.set(cluster.keys.last_site, record.to_json())
    cluster.etcd.set(cluster.keys.left_out, LeftOutRecord(frozenset(["e2"])).to_json())
    del cluster.etcd.learners[cluster.topology.etcd[1].peers]
    cluster.running -= {"b1", "b2", "b3", "e2"}


def site_b_waiting(cluster, patch):
    without_site_a(cluster, patch)
    for name in ("b1", "b2", "b3"):
        cluster.register(name, is_waiting=True)


def without_b1(cluster, patch):
    cluster.running.remove("b1")


def uninitialised(cluster, patch):
    cluster.etcd.state.transact((), [Delete(cluster.keys.configuration)])


def open_window(cluster, patch):
    start_ms = wall_ms() // HOUR_MS * HOUR_MS - HOUR_MS
    window = Window("night", start_ms, start_ms + 4 * HOUR_MS, (Stop(start_ms, (Act.WEB,), ()),))
    cluster.windows = encode_windows(Windows(1, (window,)))
    return window


def _plan_cutover(cluster, next_step):
    window = open_window(cluster, None)
    taken = tuple(StepRecord(step, "me", 0, 0, "") for step in STEPS[: STEPS.index(next_step)])
    plan = Cutover(cluster.topology, "a", "b", (), window, way_back_ms=1000, taken=taken)
    cluster.etcd.set(cluster.keys.cutover, msgspec.json.encode(plan))


def before_switch(cluster, patch):
    _plan_cutover(cluster, Step.SWITCH)


def after_switch(cluster, patch):
    cluster.move_leader("b1")
    _plan_cutover(cluster, Step.VERIFY)


def wrong_time(cluster, patch):
    cluster.skew_ms = HOUR_MS


def held_message(cluster, patch):
    held = HeldMessage("cards", "R1", "REFUND", 1, "05", "M1", "T1", "key", "R0", 0, 0, 1)
    patch.setattr("deploy.cli.acquirer_held._read_held", lambda *_: [held])


def archive(cluster, patch):
    preview = archive_policy.Preview(**dict.fromkeys(archive_policy.Preview.__struct_fields__, 0))
    patch.setattr("deploy.cli.backup_archive.ClusterSource", lambda _: Mock(leader=None))
    patch.setattr(archive_policy, "preview", lambda *_: preview)
    patch.setattr(archive_policy, "set_policy", lambda *_: cluster.ledger.append("retention"))


def own_ca(cluster, patch):
    patch.setattr("deploy.tls.certificates.has_ca_key", lambda _: True)
    patch.setattr("deploy.tls.certificates.renew", lambda *_: cluster.commit("renewal", []))


def revocation_in_backup(cluster, patch):
    state = RetainedState()
    state.add_revocations({"terminal/M1/T1": datetime(2017, 6, 12, tzinfo=UTC)})
    destination = SimpleNamespace(retained_state=lambda *_, **__: state)
    patch.setattr("deploy.cli.backup_restore._destination", lambda *_: destination)


def drill_running(cluster, patch):
    cluster.etcd.set(cluster.keys.drill, b"me")
    hosts = SimpleNamespace(topology=cluster.topology, repair=dict)
    patch.setattr("loadtest.cli.drill.hosts._hosts_of", lambda _: nullcontext(hosts))


CHANGING = (
    Case("pause", "", ("failover-paused",)),
    Case("resume", "", ("failover-resumed",), paused),
    Case("handover", "a2", ("handover-requested",)),
    Case("site switch", "--to b", ("switch-asked",)),
    Case("site switch", "--to b", ("site-switch",), without_site_a),
    Case(
        "site switch",
        "--to b --allow-data-loss --confirm b",
        ("given-up", "promotion-with-loss"),
        standby_out_of_sync,
    ),
    Case(
        "site switch",
        "--to b --last-site --confirm b --confirm-off a",
        ("promotion-with-loss",),
        only_site_b,
    ),
    Case("site cancel-takeover", "", (), takeover_interrupted),
    Case("site rejoin", "", ("given-up",), after_takeover),
    Case("site resume", "--confirm a", ("site-resumed",), site_b_waiting),
    Case(
        "cutover plan", "--to {tmp}/new.toml --windows {tmp}/windows.toml --window w", ("cutover",)
    ),
    Case("cutover next", "switch", ("cutover", "switch-asked"), before_switch),
    Case("cutover back", "", ("cutover", "switch-asked"), after_switch),
    Case("certificates revoke", "terminal/M1/T1 --folder {tmp}", ("revoked",)),
    Case("certificates renew", "--folder {tmp}", (), own_ca),
    Case("window apply", "{tmp}/windows.toml", ("windows-changed",)),
    Case("window end", "night", ("windows-changed",), open_window),
    Case("window correct-time", "", ("time-corrected",), wrong_time),
    Case("merchants apply", "{tmp}/merchants.csv", ("merchants-changed",)),
    Case("upgrade finish", "", ("upgrade-finished",)),
    Case("acquirer resend", "R1 --reason why", ("acquirer-resend",), held_message),
    Case("acquirer dismiss", "R1 --reason why", ("acquirer-dismiss",), held_message),
    Case("backup archive set", "{tmp}/archive --yes", ("retention-set",), archive),
    Case("backup restore", "{tmp}/new.toml --revocations-only", (), revocation_in_backup),
    Case("init", "", (), uninitialised),
    Case("up", "", ("started",), without_b1),
    Case("down"),
    Case("stop", "b1", ("stop-requested",)),
    Case("restart", "b1", ("restart-requested",)),
    Case("restart", "--rolling b1 b2", ("restart-requested",)),
    Case("new-disk", "b1", ("reinit-requested",), without_b1),
    Case(
        "reconfigure",
        "--to {tmp}/one-copy.toml --timeout 1m",
        ("reconfigure-requested", "reconfigured"),
    ),
    Case("drill stop", "", ("drill-stopped",), drill_running),
)

OTHERS = {
    "only read, or write files": """
        acquirer daily-file, acquirer held, acquirer reconcile, audit, availability,
        backup archive export, backup archive find, backup archive list, backup keygen, backup list,
        backup verify, bundle, certificates check, certificates create, certificates issue, compose,
        cutover status, drill check, drill list, drill new, drill show, drill steps, events,
        incident collect, incident scan, lab clean, logs, merchants export, merchants list,
        monitoring, notices list, notices retry, notices secret, report, sales enrol,
        status, upgrade plan, validate, verify, window list""",
    "serve, or run another program": """
        backup run, console, docker, etcdctl, etcdutl, exporter, notices serve, patronictl,
        sales serve, status-page""",
    "pay": "inquire, load, pay, reverse",
    "change a database or a test acquirer, and write nothing to etcd": """
        acquirer simulate, database dump, database import""",
    "end with a verdict or a measurement": """
        bench, bench audit, bench backup, bench fleet, bench merchants, bench reconcile,
        bench sales, bench system, bench verdict,
        capacity, compare, cutover rehearse, demo, drill random, drill run, model,
        mutants, review, sim""",
}
"""The remaining commands, by what they do instead."""
