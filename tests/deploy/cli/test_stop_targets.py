"""The targets and faults of `stop`, and their repair. Each process of the cluster is a `sleep`."""

import json
import os
import re
import shlex
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from coordinator.runtime.settings import dump
from deploy.clusters import ClusterError
from deploy.local import started
from deploy.local.folder import Folder
from deploy.local.postgres.cluster import PatroniCluster
from deploy.local.processes import ProcessCluster
from deploy.local.program import Program, end_all
from deploy.operations.command_text import aim_quoted_commands
from deploy.operations.revival import resume_frozen
from deploy.operations.targets import list_processes, resolve_targets
from deploy.topology import DEFAULT, find, load, with_certificates
from deploy.topology.hosts import Host, HostService
from kessai import main
from loadtest.drills.definition.drill import path_of
from loadtest.runs.folders import link_cluster, reserve_cluster_folder
from tests.deploy.small import on_free_ports
from tests.waiting import until

SLEEP = ["sleep", "600"]


@pytest.fixture
def topology(tmp_path):
    (file := tmp_path / "mine.toml").write_text(on_free_ports(DEFAULT))
    return replace(load(file), cluster="mine")


@pytest.fixture(autouse=True)
def clusters(tmp_path, monkeypatch):
    """The folder of the clusters, for commands that ask neither etcd nor a node."""
    monkeypatch.setattr("deploy.cli.options.CLUSTERS", tmp_path / "clusters")
    monkeypatch.setattr("deploy.cli.actions.record_event", Mock())
    monkeypatch.setattr("deploy.cli.cluster.missing_members", lambda _: [])
    monkeypatch.setattr(ProcessCluster, "statuses", lambda *_, **__: {})
    monkeypatch.setattr(ProcessCluster, "command_on", lambda *_: SLEEP)
    yield tmp_path / "clusters"
    for pid_files in tmp_path.glob("*/*/run"):
        end_all(pid_files.parent)


@pytest.fixture
def cluster(topology, clusters):
    made = store(topology, clusters / "mine")
    started.mark_up(made.root)
    return made


@pytest.fixture
def demo(topology, clusters, tmp_path):
    """A demo's cluster, with the reservation and the link that its owner holds."""
    with ExitStack() as reservation, ExitStack() as link:
        root = reservation.enter_context(reserve_cluster_folder(tmp_path / "runs/demo"))
        link.enter_context(link_cluster(root, clusters))
        made = store(replace(topology, cluster="demo"), root)
        yield SimpleNamespace(cluster=made, begin_repair=link.close, die=reservation.close)


def store(topology, root):
    topology = with_certificates(topology, root)
    Folder(root).write(root / "topology.json", dump(topology))
    return ProcessCluster(topology, root)


def launch(cluster, *names):
    for name in names:
        Program(name, cluster.root).start(SLEEP, cluster.root, os.environ)


def run(command):
    return CliRunner().invoke(main, shlex.split(command), catch_exceptions=False)


def on_hosts(topology, services=()):
    host = Host("one", "127.0.0.1", topology.programs, services)
    return replace(topology, hosts=(host,))


def mock_cluster(topology, leader="", dead=(), frozen=()):
    made = Mock(topology=topology)
    made.statuses.return_value = {}
    if leader:
        status = Mock(node=leader, site=topology.site_of(leader), role="leader", epoch=1)
        made.statuses.return_value = {leader: status}
    made.running.return_value = [name for name in topology.programs if name not in dead]
    made.is_paused = lambda name: name in frozen
    made.etcd_leader.return_value = "e1"
    made.now_ms.side_effect = range(0, 60_000, 1000)
    return made


def suggested_drill(result):
    assert result.exit_code != 0
    name = re.search(r"drill run ([\w-]+)", result.output)[1]
    assert path_of(name).is_file()
    return name


@pytest.mark.parametrize(
    ("targets", "names"),
    [
        ("leader", "b2"),
        ("follower follower", "b1 b3"),
        ("leader b2", "b2"),
        ("active-site", "site:b"),
        ("standby-site witness", "site:a site:witness"),
        ("etcd-member etcd-leader", "e2 e1"),
    ],
)
def test_role_means_whatever_has_it_now(topology, targets, names):
    assert resolve_targets(mock_cluster(topology, "b2"), targets.split()) == tuple(names.split())


@pytest.mark.parametrize("fault", ["dead", "frozen"])
def test_role_skips_a_broken_process(topology, fault):
    assert resolve_targets(mock_cluster(topology, "a1", **{fault: ["a2"]}), ["follower"]) == ("a3",)


def test_names_work_without_a_leader_but_roles_do_not(topology):
    silent = mock_cluster(topology)
    assert resolve_targets(silent, ["a1", "b"]) == ("a1", "site:b")
    silent.statuses.assert_not_called()
    with pytest.raises(ClusterError, match="give a name"):
        resolve_targets(silent, ["leader"])


@pytest.mark.parametrize("name", ["leader", "everything", "witness", "between-sites", "switch-1"])
def test_name_of_a_process_or_service_wins_over_a_role(topology, name):
    renamed = replace(topology, coordinators=(replace(topology.coordinators[0], name=name),))
    for named in (renamed, on_hosts(topology, (HostService(name, ("console",)),))):
        found = resolve_targets(mock_cluster(named, "a1"), ["follower", name])
        assert list_processes(named, found) == ["a2", name]


def test_etcd_of_a_site_starts_first_and_stops_last(topology):
    order = ["e2", "b1", "b2", "b3", "cb"]
    assert list_processes(topology, ["site:b"]) == order
    assert list_processes(topology, ["site:b"], to_stop=True) == order[::-1]
    assert list_processes(topology, ["cb", "e2"]) == ["cb", "e2"]


@pytest.mark.parametrize("mistake", ["leeder", "site:a1", "''", "--freeze"])
def test_mistake_kills_nothing(cluster, mistake):
    launch(cluster, "a1", "b1")
    assert run(f"stop --kill b {mistake}").exit_code != 0
    assert cluster.running() == ("a1", "b1")
    assert json.loads(run("stop --kill b --json").stdout)["killed"] == ["b1"]
    assert cluster.running() == ("a1",)


@pytest.mark.parametrize(
    ("target", "drill"),
    [
        ("between-sites", "intersite-cut"),
        ("terminals-link", "terminals-cut"),
        ("switch-1", "switch-down"),
    ],
)
def test_network_target_names_a_drill(cluster, target, drill):
    assert suggested_drill(run(f"stop --kill {target}")) == drill


@pytest.mark.parametrize("backend", ["ssh", "docker"])
@pytest.mark.parametrize(
    ("fault", "drill"),
    [
        ("--kill a1", "leader-crash"),
        ("--freeze leader", "leader-pause"),
        ("--kill b", "site-loss"),
        ("--freeze active-site", "site-pause"),
    ],
)
def test_fault_on_hosts_or_in_containers_names_a_drill(
    topology, clusters, monkeypatch, backend, fault, drill
):
    compose = replace(topology, tls=str(clusters / "mine-compose/certificates"))
    store(on_hosts(topology) if backend == "ssh" else compose, clusters / "mine")
    monkeypatch.setattr("deploy.cli.processes.cluster_of", opener := Mock())
    result = run(f"stop {fault} -t mine")
    assert suggested_drill(result) == drill
    assert f"--on {backend}" in result.output
    opener.assert_not_called()


@pytest.mark.parametrize(("target", "stops"), [("a1", True), ("a", False), ("everything", False)])
def test_whole_site_on_hosts_needs_confirmation_like_down(
    topology, clusters, monkeypatch, target, stops
):
    hosts = mock_cluster(store(on_hosts(topology), clusters / "mine").topology, "a1")
    monkeypatch.setattr("deploy.cli.processes.cluster_of", lambda *_: hosts)
    run(f"stop {target} -t mine")
    assert hosts.stop.called == stops


@pytest.mark.parametrize("stale", [{}, {"started": 1}, {"boot": "earlier"}], ids=str)
@pytest.mark.parametrize("action", ["stop --kill cw", "stop --freeze cw", "down", "resume"])
def test_only_a_current_pid_file_leads_to_a_signal(cluster, monkeypatch, action, stale):
    launch(cluster, "cw")
    pid, file = cluster.pid("cw"), cluster.root / "run/cw.json"
    cluster.pause(["cw"])
    until(lambda: cluster.is_paused("cw"))
    record = file.read_text()
    file.write_text(json.dumps(json.loads(record) | stale))
    monkeypatch.setattr(os, "kill", kill := Mock(wraps=os.kill))
    try:
        if action == "resume":  # as `up` does
            resume_frozen(cluster, print)
        else:
            assert run(action).exit_code == 0
        signalled = {call.args[0] for call in kill.call_args_list if call.args[1]}
        assert signalled == (set() if stale else {pid})
    finally:
        file.write_text(record)


def test_printed_command_undoes_a_freeze(demo):
    launch(demo.cluster, "cw")
    frozen_pid = demo.cluster.pid("cw")
    undo = re.search(r"restart .*", run("stop --freeze cw -t demo").stderr)[0]
    until(lambda: demo.cluster.is_paused("cw"))
    assert run(undo).exit_code == 0
    assert demo.cluster.pid("cw") not in (frozen_pid, None)


def test_down_refuses_the_cluster_of_a_running_demo(demo):
    launch(demo.cluster, "cw")
    assert "Ctrl-C" in run("down -t demo").output
    assert demo.cluster.running() == ("cw",)


@pytest.mark.parametrize("command", ["stop", "stop --kill", "stop --freeze", "restart"])
def test_command_in_flight_does_not_undo_the_demos_repair(demo, monkeypatch, command):
    launch(demo.cluster, "a2")
    # Recording the action takes seconds if etcd is down.
    monkeypatch.setattr("deploy.cli.actions.record_event", lambda *_: demo.begin_repair())
    monkeypatch.setattr(os, "kill", kill := Mock(wraps=os.kill))
    run(f"{command} a2 -t demo")
    assert not [call for call in kill.call_args_list if call.args[1]]


def test_up_in_flight_does_not_make_an_ended_demo_permanent(demo, monkeypatch):
    # Asking for the members takes seconds if etcd is frozen.
    monkeypatch.setattr("deploy.cli.cluster.missing_members", lambda _: demo.begin_repair() or [])
    start = Mock(side_effect=ClusterError("a full start"))
    monkeypatch.setattr("deploy.cli.cluster._start_cluster", start)
    assert run("up -t demo").exit_code != 0
    start.assert_not_called()


def test_restart_starts_nothing_for_a_demo_that_was_killed(demo):
    demo.die()  # its link stays behind
    run("restart cw -t demo")
    assert not demo.cluster.running()


@pytest.mark.parametrize("has_ended", [False, True])
def test_patroni_starts_only_while_the_demo_runs(demo, clusters, monkeypatch, has_ended):
    monkeypatch.setattr("deploy.local.postgres.cluster.programs", Mock())
    monkeypatch.setattr("deploy.local.postgres.cluster.patroni", patroni := Mock())
    patroni.configuration.return_value = {}
    patroni.command.return_value = SLEEP
    (demo.cluster.root / "data").mkdir()
    attached = PatroniCluster(find("postgres-3node"), clusters / "demo")
    if has_ended:
        demo.begin_repair()
    with suppress(ClusterError):
        attached.start(["a1"], wait_s=0)
    assert attached.servers["a1"].patroni.running() != has_ended


def test_up_leaves_the_repair_of_a_drills_cluster_to_the_drill(topology, clusters, tmp_path):
    with reserve_cluster_folder(tmp_path / "runs/drill") as root, link_cluster(root, clusters):
        drilled = store(replace(topology, cluster="drill"), root)
        assert "belongs to a drill" in run("up -t drill").output
        assert not drilled.running()


def test_restart_of_a_role_prefers_the_process_that_is_down(topology):
    cluster = mock_cluster(topology, "a1")
    cluster.running = lambda: [name for name in topology.programs if name != "a3"]
    assert resolve_targets(cluster, ["follower"]) == ("a2",)
    assert resolve_targets(cluster, ["follower"], prefers_broken=True) == ("a3",)


@pytest.mark.parametrize(
    ("command", "aimed"),
    [
        ("site switch --to b", "site switch --to b -t demo"),
        ("etcdctl alarm list", "etcdctl -t demo alarm list"),
        ("up -t other", "up -t other"),
    ],
)
def test_quoted_command_is_aimed_at_the_cluster(command, aimed):
    assert aim_quoted_commands(f"run `kessai {command}`.", "demo") == f"run `kessai {aimed}`."
