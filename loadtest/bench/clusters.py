"""The targets of a benchmark: the echo, etcd, this checkout's clusters and those of a baseline."""

import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from coordinator.tls.names import Role
from deploy.clusters.interface import Ability
from deploy.environment import child_environment
from deploy.local.folder import Folder
from deploy.local.kinds import Kind
from deploy.local.open import enter, opened
from deploy.local.postgres.cluster import PatroniCluster
from deploy.local.processes import ProcessCluster
from deploy.state import STATE
from deploy.topology import Topology
from loadtest.bench import etcd_peer, ledger
from loadtest.bench.rounds import ECHO, Ready, Server, Target
from loadtest.evidence.events import EventLog
from loadtest.runs.watch import ClusterObserver, WaitTimeout, replication_gaps
from loadtest.stress.closed_loop import BenchError
from node.storage.faults import DiskFault
from node.storage.recovery import DISK
lazy from loadtest.bench.database_ledger import fill_cluster  # needs an extra

FRESH_MS: Final = 2000
_READY_TIMEOUT_S: Final = 60.0


def enter_namespace(topologies: Sequence[Topology], log: Callable[[str], None]) -> None:
    """Re-execute this command in a private network namespace, and bring its loopback up.

    There, clusters can have a delay between sites. Call it first. Raises `ClusterError`.
    """
    enter(Kind.NETNS, (), log, topologies)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)  # for the echo


def echo_target() -> Target:
    """Return the benchmark target for the no-op gRPC server."""

    @contextmanager
    def start() -> Iterator[Ready]:
        """Run the no-op server in a child process for the duration of the block."""
        command = [sys.executable, "-m", "loadtest.bench.servers", "127.0.0.1:0"]
        with _child_process("the echo server", command) as (pid, port):
            yield lambda: Server(f"127.0.0.1:{port}", {"server": (pid,)})

    return Target(ECHO, start)


def cluster_target(
    name: str,
    topology: Topology,
    log: Callable[[str], None],
    payments: int = 0,
    kind: Kind = Kind.PROCESSES,
    fsync_ms: int | None = None,
) -> Target:
    """Return a benchmark target that starts a new cluster, optionally preloaded with payments.

    `fsync_ms` is added to every fsync of its nodes.
    """
    options: dict[str, object] = {}
    if fsync_ms is not None:
        options["needs"] = [Ability.DISK_FAULTS]
    if payments and topology.postgres:
        options["initialise"] = partial(fill_cluster, payments=payments, report=log)

    @contextmanager
    def start() -> Iterator[Ready]:
        """Run a new, optionally preloaded cluster for the duration of the block."""
        with (
            _folder() as root,
            opened(kind, topology, root, report=log, **options) as cluster,
        ):
            cluster.start()
            if payments and not topology.postgres:
                cluster.stop()
                disks = [root / "data" / node.name / DISK for node in topology.nodes]
                ledger.fill(disks, payments, archivable=topology.retention is not None)
                cluster.start()
            if fsync_ms:
                for node in topology.nodes:
                    cluster.set_disk(node.name, DiskFault(slow_sync_ms=fsync_ms))
            yield lambda: _await_ready(cluster)

    return Target(name, start)


def etcd_target(
    name: str, topology: Topology, log: Callable[[str], None], kind: Kind = Kind.PROCESSES
) -> Target:
    """Return a benchmark target that runs only the topology's etcd members.

    They have the certificates and settings of a cluster.
    """

    @contextmanager
    def start() -> Iterator[Ready]:
        """Run an etcd cluster without Kessai nodes for the duration of the block."""
        with _folder() as root, opened(kind, topology, root, report=log) as cluster:
            cluster.start()
            yield etcd_peer.keep_only_etcd(cluster)

    return Target(name, start)


def baseline_target(
    name: str,
    checkout: Path,
    topology: str,
    rtt_ms: float | None = None,
    payments: int = 0,
    fsync_ms: int | None = None,
) -> Target:
    """Return a benchmark target for a cluster that another checkout of Kessai runs.

    `topology` is a file, or a name known in that checkout.

    With `rtt_ms`, it runs in network namespaces (see `enter_namespace`).
    """
    python = checkout.resolve() / ".venv/bin/python"
    if not python.exists():
        raise BenchError(f"{python} does not exist: run `./kessai --help` in {checkout} first")
    script = Path(__file__).with_name("baseline.py")
    command = [str(python), "-I", str(script), topology]
    delays = ["" if each is None else str(each) for each in (rtt_ms, fsync_ms)]

    @contextmanager
    def start() -> Iterator[Ready]:
        """Run a cluster from another Kessai checkout for the duration of the block."""
        with (
            _folder() as root,
            _child_process(name, [*command, str(root), str(payments), *delays]) as (_, started_s),
        ):
            cluster = ProcessCluster(Folder(root).topology(), root)
            cluster.served_after_s = float(started_s)
            yield lambda: _await_ready(cluster)

    return Target(name, start)


@contextmanager
def _child_process(name: str, command: Sequence[str]) -> Iterator[tuple[int, str]]:
    """Run a child process during the block, and yield its pid and first output line.

    The process must exit when its standard input closes.
    """
    with tempfile.TemporaryFile("w+") as errors:
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            env=child_environment(),
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            start_new_session=True,
        )
        try:
            assert process.stdout is not None
            line = process.stdout.readline().strip()
            if not line:
                errors.seek(0)
                raise BenchError(f"{name} did not start:\n{errors.read()[-1000:]}")
            yield process.pid, line
        finally:
            process.communicate()


@contextmanager
def _folder() -> Iterator[Path]:
    """Create a temporary directory for one benchmark cluster."""
    # Not in /tmp, which may be a tmpfs where fsync is free.
    runs = STATE / "runs"
    runs.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=runs) as folder:
        yield Path(folder)


def _await_ready(cluster: ProcessCluster) -> Server:
    """Wait until the cluster is fully replicated, and return its leader as a `Server`."""
    try:
        leader = ClusterObserver(cluster, EventLog()).await_leader(
            _READY_TIMEOUT_S,
            lambda leader: (
                replication_gaps(leader, cluster.topology) or _starting_coordinators(cluster)
            ),
        )
    except WaitTimeout as problem:
        raise BenchError(str(problem)) from problem
    return Server(
        cluster.topology.terminal_endpoints[leader.node],
        parts(cluster, leader.node),
        cluster.served_after_s,
        cluster.topology.credentials(Role.GATEWAY),
        cluster,
        _database_parts(cluster, leader.node) if isinstance(cluster, PatroniCluster) else {},
        [pid for node in cluster.topology.nodes if (pid := cluster.pid(node.name))],
    )


def _database_parts(cluster: PatroniCluster, primary: str) -> Mapping[str, Sequence[int]]:
    """Return the pids of the PostgreSQL primary, the standbys and Patroni."""
    found: dict[str, list[int]] = {"primary": [], "standbys": [], "Patroni": []}
    for name, server in cluster.servers.items():
        found["primary" if name == primary else "standbys"] += [p.pid for p in server.postmasters()]
        found["Patroni"] += filter(None, [server.patroni.pid()])
    return found


def parts(cluster: ProcessCluster, leader: str) -> Mapping[str, Sequence[int]]:
    """Return the pids of the running processes, keyed by CPU report group, such as "leader"."""
    found: dict[str, list[int]] = {}
    for name in cluster.running():
        pid = cluster.pid(name)
        if pid is not None:
            found.setdefault(_cpu_group_name(cluster.topology, name, leader), []).append(pid)
    return found


def _cpu_group_name(topology: Topology, name: str, leader: str) -> str:
    """Return the group under which a process's CPU time is reported, such as "leader"."""
    if topology.postgres and name in topology.terminal_endpoints:
        return "nodes"
    if name == leader:
        return "leader"
    if any(node.name == name for node in topology.nodes):
        return f"followers in {topology.site_of(name)}"
    if any(acquirer.name == name for acquirer in topology.acquirers):
        return "test acquirers"
    return "etcd" if any(member.name == name for member in topology.etcd) else "coordinators"


def _starting_coordinators(cluster: ProcessCluster) -> str:
    """Return the names of the coordinators that have no recent report, so are still starting.

    Their start-up would compete for the CPU.
    """
    if not cluster.topology.coordinators:
        return ""
    seen = cluster.view()
    reports = {each: seen.report_of(each.place) for each in cluster.topology.coordinators}
    return ", ".join(
        each.name
        for each, report in reports.items()
        if report is None or seen.at_ms - report.at_ms > FRESH_MS
    )


def named(topologies: Sequence[Topology]) -> dict[str, Topology]:
    """Map a unique label, such as "3 replicas", to each topology; `BenchError` on a clash."""
    found: dict[str, Topology] = {}
    for topology in topologies:
        name = f"{len(topology.nodes)} {'nodes on PostgreSQL' if topology.postgres else 'replicas'}"
        if topology.acquirers:
            name += " with acquirers"
        found[name if name not in found else f"{name} ({topology.cluster})"] = topology
    if len(found) < len(topologies):
        raise BenchError("two of the topologies cannot be told apart: give their clusters names")
    return found
