"""Every topology key is applied or reported. Run this module to regenerate the manual's table."""

import dataclasses
import enum
from pathlib import Path

import msgspec
import pytest
from msgspec import inspect
from msgspec.structs import replace

from coordinator.configuration import Configuration, ReplicaId
from coordinator.etcd.external import ExternalEtcd
from coordinator.runtime.settings import dump
from deploy import topology
from deploy.clusters import ClusterError
from deploy.hosts.agent.system import CONFIG
from deploy.local import etcd
from deploy.local.acquirers import LocalAcquirer
from deploy.local.edits import check_start, confirm_copies_min
from deploy.local.folder import Folder
from deploy.local.postgres import patroni
from deploy.operations.alarms.deployment import topology_alarms
from deploy.operations.cutover import STEPS, Cutover, StepRecord
from deploy.operations.reconfiguration.plan import Difference
from deploy.operations.reconfiguration.safety import mismatches, unsupported
from deploy.operations.unapplied_edits import unapplied_edits
from deploy.state import PROJECT
from deploy.topology import Firewall, HostService, Retention, Topology
from deploy.topology.acquirers import SiteAddresses
from deploy.topology.changes import DECLARED, RULES, Applied, find_edits
from deploy.topology.installed import encode_installed
from deploy.topology.postgres import Postgres
from loadtest.reports.markdown import Markers
from node.host_profile import FieldFormat
from node.ledger.windows import Window
from node.settings import Gateway, Rebuild
from tests.deploy.hosts.lab import STAGING
from tests.deploy.operations.test_status import both, report, seen

PAGE = PROJECT / "docs/topology.md"
MARKERS = Markers(
    "<!-- changes: made by `python -m tests.deploy.topology.test_changes` -->",
    "<!-- changes: end -->",
)


def key_types(struct, prefix=""):
    """Yield the dotted name and the type of every key of a table and its subtables."""
    for field in struct.fields:
        inner = getattr(field.type, "item_type", field.type)
        inner = getattr(inner, "types", [inner])[0]
        if isinstance(inner, inspect.StructType):
            yield from key_types(inner, f"{prefix}{field.name}.")
        else:
            yield prefix + field.name, getattr(inner, "type", inner)


KEYS = dict(key_types(inspect.type_info(Topology)))
del KEYS["wait_for_other_site"]  # obsolete
ACQUIRER = replace(
    topology.standard_acquirers()[0],
    sites=(SiteAddresses("a", ("127.0.0.1:7001",)),),
    fields=(FieldFormat(18, 4),),
)
LOCAL = replace(
    topology.load(topology.DEFAULT),
    tls="/tls",
    acquirers=(ACQUIRER,),
    gateways=(Gateway("shop", ("*/*",)),),
    rebuild=Rebuild(automatic=True),
)
_STAGING = topology.load(STAGING)
HOSTS = replace(
    _STAGING,
    retention=Retention(400),
    hosts=(
        *_STAGING.hosts[1:],
        replace(_STAGING.hosts[0], services=(HostService("vault", ("backup", "run", "s3cret")),)),
    ),
)
WITH_TABLE = {
    "hosts": HOSTS,
    "retention": HOSTS,
    "firewall": replace(LOCAL, firewall=Firewall(200, ("198.18.0.0/24",))),
    "postgres": replace(LOCAL, postgres=Postgres()),
    "external_etcd": replace(LOCAL, etcd=(), external_etcd=ExternalEtcd(("127.0.0.1:2379",))),
}


def other_value(value, kind):
    """Return a value of the same type that differs from `value`."""
    if isinstance(value, tuple):
        return (*value, 1 if isinstance(kind, inspect.IntType) else "198.19.0.9")
    if isinstance(value, dict):
        return {"work_mem": "8MB"}
    if isinstance(value, enum.Enum):
        return next(each for each in type(value) if each != value)
    if isinstance(kind, inspect.LiteralType):
        return next(each for each in kind.values if each != value)
    if isinstance(kind, inspect.BoolType):
        return value is False
    if isinstance(value, str):
        return f"{value[:-1]}9"
    return (value or 0) + 1


def edited(table, names, kind):
    """Return a copy in which one key is changed, in the last table of each list."""
    if not names:
        return other_value(table, kind)
    if isinstance(table, tuple):
        return (*table[:-1], edited(table[-1], names, kind))
    return replace(table, **{names[0]: edited(getattr(table, names[0]), names[1:], kind)})


def running(installed, file, **more):
    """The status of a cluster that was created from `installed`, as seen with `file`."""
    members = {"a": frozenset({ReplicaId("a1", "d")})}
    configuration = Configuration("id", "a", members, installed.copies_min)
    status = seen(both(), topology=file, configuration=configuration, **more)
    return dataclasses.replace(status, installed={"a1": encode_installed(installed)})


def mismatch(status):
    return "".join(alarm.sentence for alarm in topology_alarms(status))


def process_inputs(of):
    """Everything that the processes of a topology are given when they start."""
    folder = Path("/data")
    return (
        [of.settings(node.name, folder) for node in of.nodes],
        [of.coordinator_settings(each.name) for each in of.coordinators],
        [etcd.command(folder, of, member, folder) for member in of.etcd],
        [LocalAcquirer(each, of, folder).build_settings(folder) for each in of.simulated_acquirers],
        [
            patroni.configuration(of, s, folder, folder, "")["postgresql"]
            for s in of.database_servers
        ],
        [(host.name, host.programs, host.services) for host in of.hosts],
        of.firewall and of.firewall.ruleset("a1", 7101, ()),
    )


def create(root, of):
    """Leave the files of a stopped local cluster."""
    folder = Folder(root)
    folder.write(root / "topology.json", dump(of))
    (folder.data("e2") / "member/wal").mkdir(parents=True)
    confirm_copies_min(root, running(of, of))


def test_each_topology_key_is_declared_once():
    assert set(RULES) == set(KEYS)
    declared = [keys.split() for tables in DECLARED.values() for keys in tables.values()]
    assert sum(map(len, declared)) == len(KEYS)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("key", KEYS)
def test_edited_key_is_in_effect_or_reported_with_its_remedy(key, tmp_path):
    rule = RULES[key]
    old = WITH_TABLE.get(key.partition(".")[0], LOCAL)
    new = replace(old, tls="off") if key == "tls" else edited(old, key.split("."), KEYS[key])
    assert {edit.key for edit in find_edits(old, new)} == {key}
    assert not mismatch(running(old, old))
    alarm = mismatch(running(old, new))
    if rule.applied is Applied.AT_ONCE:
        assert not alarm
        assert process_inputs(new) == process_inputs(old)
        return
    assert rule.remedy in alarm

    create(tmp_path, old)
    if rule.applied.blocks_start:
        with pytest.raises(ClusterError, match=rule.remedy):
            check_start(tmp_path, new)
    elif rule.applied is Applied.AS_INITIAL_VALUE:
        assert [edit.key for edit in check_start(tmp_path, new)] == [key]
    else:
        assert check_start(tmp_path, new) == []
        if rule.applied is not Applied.BY_BACKUP_SERVICE:  # which reads the file itself
            assert process_inputs(new) != process_inputs(old)

    if not old.patroni:  # which is never reconfigured
        refusal = next(unsupported(Difference(old, new)), "")
        assert (rule.remedy in refusal) == rule.applied.blocks_reconfigure


def test_copies_min_may_be_edited_before_creation_and_with_postgres(tmp_path):
    Folder(tmp_path).write(tmp_path / "topology.json", dump(LOCAL))
    assert check_start(tmp_path, replace(LOCAL, copies_min=3)) == []
    create(tmp_path, WITH_TABLE["postgres"])
    assert check_start(tmp_path, replace(WITH_TABLE["postgres"], copies_min=3)) == []


def test_true_copies_min_is_accepted_if_an_earlier_release_stored_another(tmp_path):
    true = replace(LOCAL, copies_min=3)
    create(tmp_path, LOCAL)
    confirm_copies_min(tmp_path, running(true, LOCAL))
    assert check_start(tmp_path, true) == []


def test_reconfigure_does_not_install_the_retention_of_an_outdated_file():
    outdated = replace(HOSTS, retention=Retention(35))
    assert "retention.days" in "".join(mismatches(running(HOSTS, outdated), outdated))
    assert "retention.days" not in "".join(mismatches(running(HOSTS, outdated), HOSTS))


def test_reconfigured_cluster_starts_with_other_settings_but_not_other_members(tmp_path):
    create(tmp_path, LOCAL)
    (tmp_path / "cut-over").touch()
    assert check_start(tmp_path, replace(LOCAL, rebuild=Rebuild())) == []
    with pytest.raises(ClusterError, match="also has `coordinators"):
        check_start(tmp_path, replace(LOCAL, coordinators=()))


@pytest.mark.parametrize(("steps", "is_reported"), [(0, True), (1, False), (len(STEPS), True)])
def test_installed_copies_min_that_etcd_lacks_is_reported_except_in_a_cutover(steps, is_reported):
    new = replace(LOCAL, copies_min=3)
    taken = tuple(StepRecord(step, "me", 0, 0, "") for step in STEPS[:steps])
    cutover = Cutover(new, "a", "b", (), Window("w", 0, 1, ()), 0, taken=taken)
    status = running(LOCAL, new)
    records = dataclasses.replace(status.records, cutover=msgspec.json.encode(cutover))
    status = dataclasses.replace(status, records=records, installed={"a1": encode_installed(new)})
    assert ("`copies_min` is 2, not 3" in mismatch(status)) == is_reported


def test_coordinator_that_has_not_restarted_is_reported_but_not_its_stale_report():
    manual = replace(report("a"), switching={"mode": "manual"})
    assert '`switching.mode` is "manual"' in mismatch(running(LOCAL, LOCAL, reports=(manual,)))
    assert not mismatch(running(LOCAL, LOCAL, reports=(replace(manual, at_ms=0),)))


@pytest.mark.parametrize(("days", "is_reported"), [(0, False), (400, False), (35, True)])
def test_retention_days_are_compared_with_the_ledger(days, is_reported):
    status = running(LOCAL, replace(LOCAL, retention=Retention(400)))
    nodes = {"a1": dataclasses.replace(status.leader, retention_days=days)}
    assert bool(mismatch(dataclasses.replace(status, statuses=nodes))) == is_reported


def test_files_of_other_operators_and_of_host_services_match_the_installed_topology():
    assert b"s3cret" not in encode_installed(HOSTS)
    assert not mismatch(running(HOSTS, replace(HOSTS, tls="/elsewhere")))
    bare = replace(HOSTS, hosts=tuple(replace(host, services=()) for host in HOSTS.hosts))
    assert "vault" in mismatch(running(HOSTS, bare))
    assert not mismatch(running(HOSTS, replace(bare, tls=str(CONFIG / "vault/certificates"))))


def test_another_certificate_folder_raises_no_alarm_but_is_an_edit_for_up():
    status = running(LOCAL, replace(LOCAL, tls="/watcher-only"))
    assert not mismatch(status)
    assert [edit.key for edit in unapplied_edits(status)] == ["tls"]


@pytest.mark.parametrize("data", [b"{", b"\xff", b"[]", b'{"key_of_a_later_release": 1}'])
def test_unreadable_installed_topology_is_not_compared(data):
    assert not mismatch(dataclasses.replace(running(LOCAL, LOCAL), installed={"a1": data}))


def shortest_name(key):
    """Name the outermost table whose keys all share the rule of `key`, or else the key."""
    parts = key.split(".")
    for length in range(1, len(parts)):
        table = ".".join(parts[:length]) + "."
        if all(rule == RULES[key] for each, rule in RULES.items() if each.startswith(table)):
            return f"`{table}*`"
    return f"`{key}`"


def table_lines():
    lines = ["| keys | to change them | a local `up` after `down` |", "|---|---|---|"]
    for rule in DECLARED:
        names = dict.fromkeys(shortest_name(key) for key in RULES if RULES[key] == rule)
        at_start = "refuses it" if rule.applied.blocks_start else "accepts it"
        if rule.applied is Applied.AS_INITIAL_VALUE:
            at_start = "warns that it has no effect"
        lines.append(f"| {', '.join(names)} | {rule.remedy} | {at_start} |")
    return lines


def test_table_in_the_manual_matches_the_declaration():
    assert MARKERS.fill(PAGE.read_text(), table_lines()) == PAGE.read_text()


if __name__ == "__main__":
    MARKERS.update(PAGE, table_lines())
