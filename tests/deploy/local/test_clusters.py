"""Starting, faulting and stopping local clusters of real etcd members and stub nodes."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock
from urllib.error import HTTPError

import msgspec
import pytest
from msgspec.structs import replace

from deploy.clusters import ClusterError, etcd_health
from deploy.clusters.etcd_health import leader
from deploy.clusters.interface import Ability, Cut, NotAble
from deploy.local import etcd
from deploy.local.etcd_startup import EtcdDegraded, EtcdStartup
from deploy.local.folder import Folder
from deploy.local.kinds import Kind, choose
from deploy.local.network import namespaces
from deploy.local.open import enter
from deploy.local.ports import PortBusy, check_free, check_local
from deploy.local.processes import ProcessCluster
from deploy.local.program import ProcessRecord, Program, ProgramFailed
from deploy.topology import find
from deploy.topology.rules import split
from node.storage.faults import DiskFault
from tests.deploy import small
from tests.etcd_cluster import EtcdCluster, nospace, post
from tests.waiting import until

SMALL = ("e1", "e2", "e3", "a1", "a2", "a3")
A_SITE = ("a1", "a2", "e1", "ca")
ALL = ("e1", "e2", "e3", "a1", "a2", "b1", "b2", "ca", "cb", "cw")


class HostTaggingCluster(ProcessCluster):
    """Passes each process its host name in KESSAI_HOST."""

    def command_on(self, host: str, command: Sequence[str]) -> list[str]:
        return ["env", f"KESSAI_HOST={host}", *command]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """Two sites and a witness, for all tests that put back what they break."""
    root = tmp_path_factory.mktemp("cluster")
    with small.stub_cluster(root, small.two_sites(), kind=HostTaggingCluster) as made:
        made.start()
        yield made
    assert made.running() == ()


def await_etcd_healthy(cluster: ProcessCluster) -> None:
    """Wait for all etcd members; restarted ones may first have to elect a leader."""
    until(lambda: all(map(etcd_health.healthy, cluster.topology.etcd_endpoints)), "etcd is whole")


@pytest.mark.soak(ci=True)
def test_every_process_starts_on_its_host_and_responds(cluster: ProcessCluster) -> None:
    """Starting a local cluster runs every process with its own `KESSAI_HOST`, and all respond."""
    assert cluster.running() == ALL
    assert all(cluster.statuses().values())
    await_etcd_healthy(cluster)
    assert b"a2 serves" in cluster.read_log("a2")
    assert cluster.read_log("a2", from_byte=1) == cluster.read_log("a2")[1:]
    for name in ALL:
        environment = Path(f"/proc/{cluster.pid(name)}/environ").read_bytes().split(b"\0")
        assert f"KESSAI_HOST={name}".encode() in environment


def test_locked_cluster_can_be_read_but_not_started_or_stopped_by_another_caller(
    cluster: ProcessCluster,
) -> None:
    """While one command holds a local cluster's lock, others can only inspect the cluster."""
    later = ProcessCluster(Folder(cluster.root).topology(), cluster.root)
    assert later.topology == cluster.topology
    assert later.pid("a2") == cluster.pid("a2")
    for attempt in (later.start, later.stop, later.clear):
        with pytest.raises(ClusterError, match=f"is locked by process {os.getpid()} "):
            attempt()
    assert cluster.running() == ALL


@pytest.mark.soak(ci=True)
def test_killing_a_site_ends_only_its_processes_and_start_restarts_them(
    cluster: ProcessCluster,
) -> None:
    before, kept = cluster.pid("a1"), cluster.pid("b1")
    cluster.kill(["site:a"])
    assert cluster.running() == tuple(name for name in ALL if name not in A_SITE)
    assert cluster.statuses()["a1"] is None
    with pytest.raises(ClusterError, match="not running: a1, a2, e1, ca"):
        cluster.kill(["site:a"])
    cluster.start()
    assert cluster.running() == ALL
    assert cluster.pid("a1") not in (None, before)
    assert cluster.pid("b1") == kept
    assert all(cluster.statuses().values())
    await_etcd_healthy(cluster)


@pytest.mark.soak(ci=True)
def test_etcd_member_reports_only_its_connected_peers(cluster: ProcessCluster) -> None:
    first, *others = cluster.topology.etcd_endpoints
    second, third = (etcd_health.diagnose(client, timeout_s=30).id for client in others)
    until(lambda: etcd_health.diagnose(first).peers == {second, third})
    cluster.kill(["e3"])
    until(lambda: etcd_health.diagnose(first).peers == {second})
    cluster.start(["e3"])
    await_etcd_healthy(cluster)


@pytest.mark.soak(ci=True)
def test_paused_processes_stop_responding_until_resumed(cluster: ProcessCluster) -> None:
    cluster.pause(["b1", "e1", "e2"])
    assert cluster.statuses(timeout_s=0.3)["b1"] is None
    assert cluster.running() == ALL
    assert not etcd_health.healthy(cluster.topology.etcd[2].client, timeout_s=3.0)
    cluster.resume(["b1", "e1", "e2"])
    assert cluster.statuses(timeout_s=10.0)["b1"] is not None
    await_etcd_healthy(cluster)


def test_replacing_a_disk_empties_the_nodes_data_and_archives_the_old_data(
    cluster: ProcessCluster,
) -> None:
    data = cluster.root / "data" / "b2"
    with pytest.raises(ClusterError, match="b2 is running"):
        cluster.replace_disk("b2")
    cluster.stop(["b2"])
    with pytest.raises(ClusterError, match="no data to move aside"):
        cluster.replace_disk("b2")
    for number in (1, 2):
        (data / "disk").mkdir()
        (data / "disk" / "ledger").write_text(f"disk {number}")
        cluster.replace_disk("b2")
        assert not (data / "disk").exists()
        assert (data / f"aside-{number}" / "ledger").read_text() == f"disk {number}"
    cluster.start(["b2"])


def test_nodes_start_while_etcd_is_full(cluster):
    cluster.kill(["b2"])
    with nospace(cluster.topology.etcd[0].client), pytest.raises(EtcdDegraded, match="NOSPACE"):
        cluster.start()
    assert cluster.running() == ALL


@pytest.mark.soak
def test_an_empty_etcd_member_blocks_no_node_and_joins_once_it_is_added_again(cluster):
    """A wiped etcd member does not stop the nodes from starting, and rejoins once re-added."""
    survivor, lost, _ = cluster.topology.etcd
    old_id = post(lost.client, "maintenance/status")["header"]["member_id"]
    cluster.kill(["e2", "b2"])
    shutil.rmtree(cluster.root / "data" / "e2")
    with pytest.raises(EtcdDegraded, match="etcd member e2 has lost its data"):
        cluster.start()
    assert set(cluster.running()) == set(ALL) - {"e2"}
    # After a restore, etcd itself would not refuse to start.
    assert not (cluster.root / "data" / "e2" / "member").exists()

    def reconfigure(action, **body):
        with suppress(HTTPError):  # refused until the members have been connected for 5 s
            return post(survivor.client, f"cluster/member/{action}", **body)

    until(lambda: reconfigure("remove", ID=old_id))
    added = until(lambda: reconfigure("add", peerURLs=[f"http://{lost.peers}"]))
    cluster.kill(["e1", "e3"])  # the replacement must wait for them
    cluster.start()
    assert post(lost.client, "maintenance/status")["header"]["member_id"] == added["member"]["ID"]


def test_an_etcd_member_that_exits_is_reported_with_its_log(tmp_path, program):
    start(program, SLEEPER)
    program.kill()
    startup = EtcdStartup(small.topology(), Folder(tmp_path), dict.fromkeys(SMALL, program), 30)
    with pytest.raises(EtcdDegraded, match=r"exited; the end of .*\s+here"):
        startup.await_all()


def test_an_etcd_start_timeout_names_the_connection_error(tmp_path, program):
    start(program, SLEEPER)
    startup = EtcdStartup(small.topology(), Folder(tmp_path), dict.fromkeys(SMALL, program), 0)
    with pytest.raises(ProgramFailed, match=r"e1: .*Connection refused"):
        startup.start_quorum(lambda names: None)


def test_unknown_process_name_is_rejected_with_the_valid_names(cluster: ProcessCluster) -> None:
    for act in (cluster.kill, cluster.pause, cluster.start, cluster.stop):
        with pytest.raises(ClusterError, match=r"no 'site:c' here; expected one of e1, .*site:a"):
            act(["site:c"])


def test_cluster_rejects_disk_clock_and_network_faults_it_was_not_set_up_for(
    tmp_path: Path,
) -> None:
    """A local cluster injects only the kinds of fault that were requested at its creation."""
    with pytest.raises(ClusterError, match="not both"):
        ProcessCluster(small.topology(), tmp_path, needs={Ability.DISK_FAULTS, Ability.CLOCK})
    plain = ProcessCluster(small.topology(), tmp_path)
    with pytest.raises(NotAble, match="disk-faults"):
        plain.set_disk("a1", DiskFault(full=True))
    with pytest.raises(NotAble, match="clock"):
        plain.set_clock("a1", 60)
    with pytest.raises(NotAble, match="cut"):
        plain.set_network([Cut("a1", "a2")])
    plain.set_network([])
    moved = ProcessCluster(small.topology(), tmp_path, needs={Ability.CLOCK})
    moved.set_clock("a1", -3600)
    assert Folder(tmp_path).clock("a1").read_bytes() == b"-3600\n"


@pytest.mark.soak(ci=True)
def test_failed_node_start_shows_the_log_and_leaves_no_process(tmp_path: Path) -> None:
    cluster = small.stub_cluster(tmp_path, owned=False)
    (tmp_path / "data" / "a2").mkdir(parents=True)
    (tmp_path / "data" / "a2" / "refuse").touch()
    with pytest.raises(ProgramFailed, match=r"a2 exited while .*\n.*chain hash of entry 12"):
        cluster.start()
    assert cluster.running() == ()


def test_port_in_use_error_names_the_port_and_the_listening_process(tmp_path: Path) -> None:
    made_of = small.topology()
    address = made_of.nodes[1].metrics
    with socket.create_server(split(address)):
        with pytest.raises(PortBusy) as caught:
            small.stub_cluster(tmp_path, made_of).start()
        assert f"{address} (metrics of a2): held by process {os.getpid()} " in str(caught.value)
    check_free([("metrics of a2", address)])


@pytest.mark.soak(ci=True)
def test_start_is_refused_while_the_cluster_runs_with_another_topology(tmp_path: Path) -> None:
    first = small.stub_cluster(tmp_path, owned=False)
    changed = msgspec.structs.replace(first.topology, copies_min=1)
    other = small.stub_cluster(tmp_path, changed, owned=False)
    try:
        first.start()
        with pytest.raises(ClusterError, match="is running with another topology"):
            other.start()
        assert first.running() == SMALL
    finally:
        first.stop()
    assert first.running() == ()


OWNER = """
import sys, time
from pathlib import Path
from tests.deploy import small
small.stub_cluster(Path(sys.argv[1])).start()
print("up", flush=True)
time.sleep(600)
"""


@pytest.mark.soak(ci=True)
def test_temporary_cluster_exits_when_the_process_that_started_it_is_killed(tmp_path: Path) -> None:
    command = [sys.executable, "-c", OWNER, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        assert owner.stdout.readline() == b"up\n"
        cluster = ProcessCluster(Folder(tmp_path).topology(), tmp_path)
        assert cluster.running() == SMALL
        owner.kill()
    assert all(Program(name, tmp_path).wait(timeout_s=20.0) for name in SMALL)
    # What a crashed run left on disk is no hindrance to the next one.
    cluster.clear()
    assert not (tmp_path / "data").exists()
    assert not (tmp_path / "log").exists()


# --- members of etcd, and which kind of cluster will do -------------------------------------------


@pytest.mark.soak(ci=True)
def test_etcd_leader_is_found_before_and_after_an_election(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path) as cluster:
        members = cluster.members
        first = until(lambda: leader(members))
        cluster.kill(int(first[1:]))
        (second,) = until(lambda: {leader(members)} - {"", first})
        cluster.kill(int(second[1:]))
        until(lambda: not leader(members), "one of three leads nobody")


def test_etcd_member_listens_for_clients_at_every_address_of_its_host() -> None:
    topology = small.topology()
    plain = topology.etcd[0]
    both = msgspec.structs.replace(plain, client="127.0.0.1:7301", paths=("127.0.0.2", "127.0.0.3"))
    urls = "http://127.0.0.1:7301,http://127.0.0.2:7301,http://127.0.0.3:7301"
    for member, listened in ((plain, f"http://{plain.client}"), (both, urls)):
        command = etcd.command(Path("etcd"), topology, member, Path("data"))
        assert f"--listen-client-urls={listened}" in command
        assert f"--advertise-client-urls={listened}" in command
        assert f"--listen-peer-urls=http://{plain.peers}" in command


# --- which kind of cluster will do ----------------------------------------------------------------


def test_first_cluster_backend_that_supports_all_required_faults_is_chosen() -> None:
    """A fault test uses plain processes unless it needs network faults or asks for namespaces."""
    assert choose("x", {Ability.KILL, Ability.CLOCK}) is Kind.PROCESSES
    assert choose("x", {Ability.KILL, Ability.SWITCHES}) is Kind.NETNS
    assert choose("x", {Ability.KILL}, Kind.NETNS) is Kind.NETNS


def test_cluster_backend_is_rejected_with_the_name_of_the_fault_it_cannot_inject() -> None:
    words = "switch-down needs switches, which processes does not have"
    with pytest.raises(NotAble, match=words):
        choose("switch-down", {Ability.KILL, Ability.SWITCHES}, Kind.PROCESSES)


def test_missing_nftables_support_is_reported_before_anything_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nft = tmp_path / "nft"
    nft.write_text('#!/bin/sh\n[ "$1" = --version ] || { echo no such table >&2; exit 1; }\n')
    nft.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(namespaces, "inside", lambda: True)
    enter(Kind.NETNS, {Ability.KILL}, print)
    with pytest.raises(ClusterError, match=r"no such table.*modprobe nf_tables"):
        enter(Kind.NETNS, {Ability.KILL, Ability.LOSS}, print)


# --- only what we started is ever signalled, and it is found again later --------------------------

SLEEPER = [sys.executable, "-c", "import time; print('here', flush=True); time.sleep(600)"]
IGNORES_SIGTERM = [
    sys.executable,
    "-c",
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN);"
    "print('here', flush=True); time.sleep(600)",
]
HEADLESS = [
    sys.executable,
    "-c",
    "import ctypes, threading, time; threading.Thread(target=time.sleep, args=(600,)).start();"
    "print('here', flush=True); ctypes.CDLL(None).syscall(60, 0)",  # exit, of this thread alone
]


@pytest.fixture
def program(tmp_path: Path) -> Iterator[Program]:
    made = Program("sleeper", tmp_path)
    yield made
    made.kill()


def start(program: Program, command: list[str]) -> int:
    program.start(command, Path("/"), dict(os.environ))
    while "here" not in program.log_tail():
        assert program.running()
    pid = program.pid()
    assert pid is not None
    return pid


def test_process_that_ignores_sigterm_can_be_killed(program: Program) -> None:
    start(program, IGNORES_SIGTERM)
    program.terminate()
    assert not program.wait(0.1)
    assert program.kill()
    assert not program.running()


def test_process_can_be_killed_on_a_python_without_pidfd(program, monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    start(program, SLEEPER)
    assert program.kill()
    assert not program.running()


def test_kill_raises_an_error_when_permission_to_signal_is_denied(program, monkeypatch):
    def refuse(pid, number):
        raise PermissionError

    start(program, SLEEPER)
    with monkeypatch.context() as patch:
        patch.setattr(os, "kill", refuse)
        with pytest.raises(ProgramFailed, match="no permission to signal sleeper"):
            program.kill()


def test_process_counts_as_running_until_its_last_thread_exits(program: Program) -> None:
    stat = Path(f"/proc/{start(program, HEADLESS)}/stat")
    while ") Z " not in stat.read_text():
        assert program.running()
    assert program.running()
    assert program.kill()
    assert not program.running()


def test_paused_process_counts_as_running_and_can_be_terminated(program: Program) -> None:
    start(program, SLEEPER)
    assert program.signal(signal.SIGSTOP)
    assert program.running()
    program.terminate()
    assert program.wait(30.0)


def test_unrelated_process_with_a_reused_pid_is_not_signalled(tmp_path: Path) -> None:
    stranger = subprocess.Popen(SLEEPER, stdout=subprocess.DEVNULL)
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        (tmp_path / "run").mkdir()
        for record in (
            ProcessRecord(stranger.pid, 1, boot, ()),  # started at another moment
            ProcessRecord(stranger.pid, started(stranger.pid), "another-boot", ()),
        ):
            (tmp_path / "run" / "a1.json").write_bytes(msgspec.json.encode(record))
            program = Program("a1", tmp_path)
            assert program.pid() is None
            assert not program.signal(signal.SIGKILL)
            assert not program.kill()
        assert stranger.poll() is None
        assert not (tmp_path / "run" / "a1.json").exists()
    finally:
        stranger.kill()
        stranger.wait()


def started(pid: int) -> int:
    stat = Path(f"/proc/{pid}/stat").read_text()
    return int(stat[stat.rindex(")") + 2 :].split()[19])


def test_interrupt_during_start_leaves_no_untracked_process(tmp_path: Path) -> None:
    # The child interrupts its parent at once, so the signal comes while start() is at work or
    # just after; in both cases there must be a record by which to end it.
    program = Program("sleeper", tmp_path)
    command = [
        sys.executable,
        "-c",
        "import os, signal, time; os.kill(os.getppid(), signal.SIGINT); time.sleep(600)",
    ]

    def start_and_wait() -> None:
        program.start(command, Path("/"), dict(os.environ))
        program.wait(timeout_s=20.0)

    try:
        with pytest.raises(KeyboardInterrupt):
            start_and_wait()
        assert program.pid() is not None
    finally:
        assert program.kill()


@pytest.mark.parametrize(
    ("before", "stopped"), [(("e1", "a1"), set()), (("e1",), {"e2", "e3", "a1", "a2", "a3"})]
)
@pytest.mark.parametrize("error", [ClusterError, KeyboardInterrupt])
def test_failed_start_is_undone_only_if_no_node_was_running(
    tmp_path, monkeypatch, before, stopped, error
):
    cluster, undone = ProcessCluster(small.topology(), tmp_path), set()
    monkeypatch.setattr(cluster, "running", lambda: before)
    monkeypatch.setattr(cluster, "choose_etcd", lambda names: None)
    monkeypatch.setattr(cluster, "_prepare", lambda in_use: None)
    monkeypatch.setattr(cluster, "_start_all", Mock(side_effect=error))
    monkeypatch.setattr(cluster, "_stop", lambda names, grace_s: undone.update(names))
    with pytest.raises(error):
        cluster.start()
    assert undone == stopped


def test_cluster_refuses_to_start_after_its_ledger_was_moved_to_postgres(tmp_path):
    topology = small.topology()
    (Folder(tmp_path).data(topology.nodes[0].name) / "imported-0a1b2c3d").mkdir(parents=True)
    cluster = ProcessCluster(topology, tmp_path, owned=True)
    with pytest.raises(ClusterError, match="was moved to PostgreSQL"):
        cluster.start()
    assert not cluster.running()


@pytest.mark.soak(ci=True)
def test_non_local_server_address_is_refused_unless_a_local_listen_address_is_set():
    """A local cluster rejects another machine's IP address, unless `listen` gives a local one."""
    topology = find("one-site-3node")
    check_local(topology)
    moved = replace(topology.etcd[0], client="198.18.0.9:7401")
    with pytest.raises(ClusterError, match=r"e1 cannot listen on 198\.18\.0\.9"):
        check_local(replace(topology, etcd=(moved,)))
    check_local(replace(topology, etcd=(replace(moved, listen="127.0.0.1"),)))
