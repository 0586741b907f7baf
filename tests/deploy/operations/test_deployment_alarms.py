"""The alarms and the status table for what is installed on a cluster's hosts."""

from dataclasses import replace

import msgspec
import pytest
from rich.console import Console

from coordinator.records import Keys
from deploy.cli import view
from deploy.clusters.cluster_status import ReconfigurationProgress, fetch_status, with_etcd
from deploy.clusters.node_client import Member, RejectedPeer
from deploy.operations.alarms import alarms, faults
from deploy.operations.reconfiguration.plan import Action, Plan, Step
from deploy.topology import HostService, load
from tests.deploy.fakes import two_sites
from tests.deploy.hosts.lab import STAGING
from tests.deploy.operations.test_status import TWO, both, seen

HOSTS = load(STAGING)
MEMBERS = tuple(Member(*each) for each in HOSTS.terminal_endpoints.items())
MOVED = (*MEMBERS[:2], Member("a3", "tokyo-4:7101"), *MEMBERS[3:])
MINUTE_MS = 60_000


def cluster(topology=HOSTS, **changed):
    """A healthy cluster in which every node reports `changed`."""
    return seen(
        {name: replace(node, **changed) for name, node in both().items()}, topology=topology
    )


def with_node(status, name, **changed):
    node = replace(status.statuses[name], **changed) if changed else None
    return replace(status, statuses={**status.statuses, name: node})


def with_service(command):
    service = HostService("vault", tuple(command.split()))
    host = msgspec.structs.replace(HOSTS.hosts[0], services=(service,))
    return msgspec.structs.replace(HOSTS, hosts=(host, *HOSTS.hosts[1:]))


def codes(status):
    return [(each.kind, each.about) for each in alarms(status)]


def test_nodes_that_report_no_installation_raise_no_deployment_alarm():
    assert codes(cluster()) == []


@pytest.mark.parametrize(
    ("topology", "free_gb", "raised"),
    [(HOSTS, 0, True), (HOSTS, 49, True), (HOSTS, 50, False), (TWO, 49, False), (TWO, 0, True)],
)
def test_almost_full_disk_raises_an_advisory_alarm(topology, free_gb, raised):
    space = {"disk_free_bytes": free_gb * 10**9, "disk_size_bytes": 10**12}
    status = with_node(cluster(topology), "b3", **space)
    assert (codes(status), faults(status)) == ([("disk-low", "b3")] * raised, [])


def test_duplicate_node_raises_one_alarm_when_every_node_rejects_it():
    """A node that all its peers reject for a duplicate name causes one alarm, not one per peer."""
    status = cluster(rejected_peers=(RejectedPeer("a2", "duplicate node name a2"),))
    assert codes(status) == [("node-rejected", "a2")]


def test_invalid_settings_file_is_a_fault_that_blocks_a_rolling_restart():
    """A node with an unparsable settings file counts as a cluster fault (`settings-invalid`)."""
    status = with_node(cluster(), "a2", settings_error="settings.json: truncated")
    assert [each.kind for each in faults(status)] == ["settings-invalid"]


@pytest.mark.parametrize(
    ("members", "etcd", "named"),
    [
        (MEMBERS, HOSTS.etcd_endpoints, None),
        (MOVED, HOSTS.etcd_endpoints, "a3 is at tokyo-4:7101, not tokyo-3:7101"),
        (MEMBERS[:-1], HOSTS.etcd_endpoints, "has no b3"),
        ((*MEMBERS, Member("b4", "osaka-4:7101")), HOSTS.etcd_endpoints, "also has b4"),
        (MEMBERS, ("osaka-4:7401", *HOSTS.etcd_endpoints[1:]), "osaka-4:7401"),
    ],
)
def test_outdated_topology_file_raises_an_alarm_with_the_difference(members, etcd, named):
    found = alarms(cluster(members=members, etcd_endpoints=etcd))
    expected = [("topology-mismatch", True)] if named else []
    assert [(each.kind, named in each.sentence) for each in found] == expected


def test_outdated_topology_is_the_first_alarm_when_it_hides_the_leader():
    """If a stale topology file misses the leader, the mismatch alarm precedes the outage alarm."""
    status = with_node(cluster(members=MOVED, etcd_endpoints=HOSTS.etcd_endpoints), "a1")
    replaced_but_running = with_node(status, "a2", members=MEMBERS)
    assert codes(replaced_but_running)[:2] == [("topology-mismatch", ""), ("unavailable", "")]


@pytest.mark.soak(ci=True)
def test_unfinished_reconfiguration_in_etcd_raises_an_alarm_with_its_step(etcd):
    with two_sites(etcd) as two:
        plan = Plan(TWO, TWO, (Step(Action.STOP, "a3"), Step(Action.START, "a3")), "ops@h", done=1)
        key = Keys(two.topology.cluster).reconfiguration
        with_etcd(two.topology, lambda client: client.put(key, msgspec.json.encode(plan)))
        first = alarms(fetch_status(two.topology))[0]
    assert first.kind == "reconfiguration-unfinished"
    assert "ops@h is unfinished, at step 2 of 2" in first.sentence


@pytest.mark.parametrize("stored", [b"", b"\xff", b'{"by": "\xff"}', b'{"steps": 3}'])
def test_unreadable_reconfiguration_record_still_counts_as_unfinished(stored):
    assert ReconfigurationProgress.from_json(stored) == ReconfigurationProgress()


@pytest.mark.parametrize(
    ("command", "behind_min", "uptime_min", "raised"),
    [
        ("backup run", 1, 60, False),
        ("backup run", 7, 60, True),
        ("backup run", None, 1, False),
        ("backup run", None, 7, True),
        ("backup run --interval 5m", 7, 60, False),
        ("backup run --interval=5m", 12, 60, True),
        ("backup run --interval soon", 7, 60, True),
        ("exporter", None, 60, False),
    ],
)
def test_stale_backup_raises_an_alarm_if_the_topology_has_a_backup_service(
    command, behind_min, uptime_min, raised
):
    status = cluster(with_service(command), uptime_ms=uptime_min * MINUTE_MS, build="0.2.0")
    if behind_min:
        status = with_node(status, "b1", backup_complete_ms=status.at_ms - behind_min * MINUTE_MS)
    assert codes(status) == [("backup-stale", "")] * raised


@pytest.mark.parametrize(
    ("reports_min", "is_raised"),
    [
        pytest.param([], False, id="no backup"),
        pytest.param([(6, 1)], False, id="running service"),
        pytest.param([(8, 1)], True, id="dead service"),
        pytest.param([(50, 60)], False, id="hourly service"),
        pytest.param([(600, 0)], False, id="one-off run"),
        pytest.param([(600, 1), (500, 0)], False, id="retired service"),
        pytest.param([(600, 1), (600, 0)], False, id="stop that one node missed"),
        pytest.param([(600, 0), (500, 1)], True, id="dead service after a one-off run"),
    ],
)
def test_backup_outside_the_topology_is_stale_only_if_it_promised_more(reports_min, is_raised):
    status = replace(cluster(TWO), at_ms=1000 * MINUTE_MS, records=None)
    for node, (behind, interval) in zip(status.statuses, reports_min, strict=False):
        status = with_node(
            status,
            node,
            backup_complete_ms=status.at_ms - behind * MINUTE_MS,
            backup_interval_ms=interval * MINUTE_MS,
        )
    assert codes(status) == ([("backup-stale", "")] if is_raised else [])
    assert not faults(status)


def test_status_table_shows_each_nodes_build_cas_and_pending_settings():
    status = with_node(
        cluster(),
        "a2",
        build="0.2.0+py3.11.139e",
        cluster_cas=("1" * 64, "2" * 64),
        merchant_cas=("3" * 64,),
        pending_settings=("timings.lease_ms",),
    )
    console = Console(width=160)
    with console.capture() as printed:
        console.print(list(view.tables(status))[-1])
    rows = [" ".join(line.split()) for line in printed.get().splitlines()]
    assert rows[2] == "a2 0.2.0+py3.11.139e 11111111 22222222 33333333 - timings.lease_ms"


@pytest.mark.parametrize(
    "change", [{}, {"build": "2"}, {"cluster_cas": ("c", "d")}, {"pending_settings": ("x",)}]
)
def test_builds_and_cas_are_shown_on_request_or_if_they_need_attention(change):
    status = cluster()
    for name in status.statuses:
        status = with_node(status, name, build="1", cluster_cas=("c",))
    status = with_node(status, "a2", **change)
    hidden = len(list(view.tables(status, verbose=True))) - len(list(view.tables(status)))
    assert hidden == (0 if change else 1)
