"""Puts a restored ledger on every node of a cluster, and starts it."""

import itertools
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Protocol

from coordinator.bootstrap import InitialiseError, read_configuration
from coordinator.keyvalue import EtcdRequestError, KeyValueRequests, Put
from coordinator.records import Keys
from coordinator.tls.names import CertificateError
from coordinator.tls.revocations import REVOKED_FILE, RevocationList, parse_time, save_revocations
from deploy.backup import BackupError, ObjectDamaged
from deploy.backup.retained import (
    RetainedState,
    read_local_copies,
    read_revocation_lists,
    read_stopped_etcd,
)
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import with_etcd
from deploy.hosts.cluster import SshCluster
from deploy.local import etcd, started
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.operations import etcd_auth
from deploy.topology import Topology
from node.storage import StoreRefused
from node.storage.database import DATABASE
from node.storage.recovery import DISK
from node.storage.restore import check_unused, highest_serial, install_disk

_ADVICE: Final = "after `kessai down`, --replace archives the data and restores in its place"
_START_ERRORS: Final = (CertificateError, ClusterError, EtcdRequestError, InitialiseError)

OnDamage = Callable[[ObjectDamaged], None]


class StartFailed(BackupError):
    """Every node has the restored ledger, and some may serve. `remedy` completes the restore."""

    def __init__(self, problem: Exception, remedy: str) -> None:
        super().__init__(str(problem))
        self.remedy = remedy


class Destination(Protocol):
    """Where a ledger is restored. Methods raise `ClusterError`, `StoreRefused` or `OSError`."""

    def check(self) -> None:
        """Refuses to restore a backup over a cluster or data that is in use."""

    def former_id(self) -> str:
        """Returns the id of the ledger that this very destination last held; "" if unknown."""

    def retained_state(self, on_damage: OnDamage, *, start_etcd: bool) -> RetainedState:
        """Reads the revoked certificates and etcd settings to reapply after the restore.

        Without `start_etcd`, it only reads files.
        """

    def replaced_disks(self) -> list[Path] | None:
        """Lists the node databases that a restore would archive; None if they are unreadable."""

    def highest_serial(self) -> int:
        """Return the highest reference serial on the disks that would be replaced, or 0."""

    def install(self, image: Path, state: RetainedState) -> None:
        """Copies the restored payments database file `image` to every node."""


class Directories:
    """A data directory per node under `root`, for the operator to copy to the nodes."""

    def __init__(self, topology: Topology, root: Path, report: Callable[[str], None]) -> None:
        self._topology = topology
        self._root = root
        self._folders = [root / node.name for node in topology.nodes]
        self._report = report

    def check(self) -> None:
        """Refuses a node directory that already holds data."""
        for folder in self._folders:
            check_unused(folder)

    def former_id(self) -> str:
        """Returns "", because nothing says where the directories will be used."""
        return ""

    def retained_state(self, on_damage: OnDamage, *, start_etcd: bool) -> RetainedState:
        """Reads the existing lists of revoked certificates, to keep them across the restore."""
        copies = read_local_copies(self._root)
        return read_revocation_lists(self._topology, copies, on_damage, self._report)

    def replaced_disks(self) -> list[Path] | None:
        """Returns an empty list: restoring into plain directories replaces no existing database."""
        return []

    def highest_serial(self) -> int:
        """Return 0, because no disk is replaced."""
        return 0

    def install(self, image: Path, state: RetainedState) -> None:
        """Writes the restored ledger into each node directory."""
        for folder in self._folders:
            self._report(f"writing {folder}")
            _write_node_directory(image, state.revoked, folder)


class LocalNodes:
    """The cluster of `kessai up`. With `replace`, its data is archived instead of refused."""

    def __init__(
        self, cluster: ProcessCluster, replace: bool, report: Callable[[str], None]
    ) -> None:
        self._cluster = cluster
        self._replace = replace
        self._report = report
        self._data = cluster.root / "data"
        self._directories = Directories(cluster.topology, self._data, report)

    def check(self) -> None:
        """Refuses a running cluster, or existing data without `--replace`."""
        topology = self._cluster.topology
        _require_stopped(self._cluster)
        Folder(self._cluster.root).check_certificates(topology)
        if self._replace:
            return
        try:
            self._directories.check()
        except StoreRefused as problem:
            raise BackupError(f"{problem.file} holds data: {_ADVICE}") from problem
        for member in topology.etcd:
            if etcd.has_data(self._data / member.name):
                raise BackupError(f"etcd member {member.name} holds data: {_ADVICE}")

    def former_id(self) -> str:
        """Returns the id in the cluster's directory."""
        return self._cluster.recorded_id()

    def retained_state(self, on_damage: OnDamage, *, start_etcd: bool) -> RetainedState:
        """Reads the local cluster's revoked certificates and etcd settings, to reapply later."""
        cluster, copies = self._cluster, read_local_copies(self._data)
        if not copies:  # an interrupted restore may have archived them already
            archives = list(itertools.takewhile(Path.exists, self._archive_paths()))
            copies = read_local_copies(archives[-1]) if archives else {}
        state = read_revocation_lists(cluster.topology, copies, on_damage, self._report)
        if start_etcd and self._replace:
            with Folder(cluster.root).lock("restore"):
                _require_stopped(cluster)
                read_stopped_etcd(cluster, state, self._report)
        return state

    def replaced_disks(self) -> list[Path] | None:
        """List the local databases that `--replace` would archive; None while the cluster runs."""
        if not self._replace:
            return []
        return None if self._cluster.running() else sorted(self._data.glob(f"*/{DISK}/{DATABASE}"))

    def highest_serial(self) -> int:
        """Return the highest reference serial on the stopped nodes' disks, or 0."""
        return max(map(highest_serial, self._data.glob("*/")), default=0)

    def install(self, image: Path, state: RetainedState) -> None:
        """Installs the restored ledger on every local node, and starts the cluster."""
        with Folder(self._cluster.root).lock("restore"):
            self.check()
            if self._replace and self._data.exists():
                archive = self._data.rename(
                    next(p for p in self._archive_paths() if not p.exists())
                )
                self._report(f"archived the previous data in {archive}")
                # A restore does not undo what an acquirer has booked.
                for each in self._cluster.topology.simulated_acquirers:
                    if (books := archive / each.name).exists():
                        self._data.mkdir(exist_ok=True)
                        books.rename(self._data / each.name)
            self._directories.install(image, state)
        _start(self._cluster, state, self._report)

    def _archive_paths(self) -> Iterator[Path]:
        """Yields candidate folders for archiving the old data: `data-aside-1`, `-2` and so on."""
        return (self._data.with_name(f"data-aside-{number}") for number in itertools.count(1))


class HostNodes:
    """A cluster on the topology's hosts. For `replace`, see `LocalNodes`."""

    def __init__(self, cluster: SshCluster, replace: bool, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._replace = replace
        self._report = report

    def check(self) -> None:
        """Refuses a running cluster, or hosts with data without `--replace`."""
        self._cluster.topology.credentials()  # fails without the operator's certificate
        _require_stopped(self._cluster)
        if (used := self._processes_with_data()) and not self._replace:
            raise BackupError(f"there is data on {', '.join(used)}: {_ADVICE}")

    def former_id(self) -> str:
        """Returns the hosts' record. This machine's may be of another cluster of the same name."""
        return self._cluster.id_on_hosts()

    def retained_state(self, on_damage: OnDamage, *, start_etcd: bool) -> RetainedState:
        """Reads each remote node's list of revoked certificates, to keep it across the restore."""
        topology = self._cluster.topology
        copies: dict[str, bytes | None] = {}
        for node in topology.nodes:
            where = f"{REVOKED_FILE} of {node.name}"
            try:
                if content := self._cluster.read_json(node.name, REVOKED_FILE):
                    copies[where] = content
            except ClusterError as problem:
                copies[f"{where} ({problem})"] = None
        return read_revocation_lists(topology, copies, on_damage, self._report)

    def replaced_disks(self) -> list[Path] | None:
        """Returns None if the restore would replace data on remote hosts, else an empty list.

        None means that the replaced databases cannot be read from this machine.
        """
        return None if self._replace and self._processes_with_data() else []

    def highest_serial(self) -> int:
        """Return 0, because the hosts' disks cannot be read from this machine."""
        return 0

    def install(self, image: Path, state: RetainedState) -> None:
        """Archives old data, copies the restored ledger to each host, and starts the cluster."""
        cluster = self._cluster
        self.check()
        for name in self._processes_with_data():
            self._report(f"archiving the data of {name}")
            cluster.replace_disk(name)
        for node in cluster.topology.nodes:
            self._report(f"copying the ledger to {node.name}")
            with tempfile.TemporaryDirectory(dir=image.parent) as folder:
                _write_node_directory(image, state.revoked, Path(folder))
                cluster.put_data(node.name, Path(folder))
        _start(cluster, state, self._report)

    def _processes_with_data(self) -> list[str]:
        """Lists the nodes and etcd members whose data directory is not empty."""
        topology = self._cluster.topology
        names = [each.name for each in topology.nodes] + [each.name for each in topology.etcd]
        return [name for name in names if not self._cluster.has_empty_disk(name)]


def _start(
    cluster: ProcessCluster | SshCluster, state: RetainedState, report: Callable[[str], None]
) -> None:
    """Starts the restored cluster.

    Raises `StartFailed`. The revocations reach etcd even if some process does not start.
    """
    report("every node has the ledger; starting the cluster")
    failure, remedy = None, "run `kessai up`"
    try:
        cluster.start()
        if isinstance(cluster, ProcessCluster):
            started.mark_up(cluster.root)
    except _START_ERRORS as problem:
        failure = problem
    try:
        publish_revocations(cluster.topology, state.revoked)
        _restore_etcd_settings(cluster.topology, state, report)
    except _START_ERRORS as problem:
        failure = failure or problem
        remedy += ", then `kessai backup restore --revocations-only`"
        if state.has_etcd_auth:
            remedy += " and `kessai init --etcd-auth`"
        if state.pause:
            remedy += " and `kessai pause`"
    if failure:
        raise StartFailed(failure, remedy) from failure


def _restore_etcd_settings(
    topology: Topology, state: RetainedState, report: Callable[[str], None]
) -> None:
    """Reapplies the failover pause and etcd authentication that were set before the restore."""
    if pause := state.pause:
        key = Keys(topology.cluster).pause
        with_etcd(topology, lambda client: client.transact((), [Put(key, pause)]))
        report("automatic failover is paused, as before")
    if state.has_etcd_auth:
        etcd_auth.enable(topology)
        report("etcd authentication is enabled, as before")


def _require_stopped(cluster: ProcessCluster | SshCluster) -> None:
    """Raises `BackupError` if the cluster is running, or an external etcd still has its keys."""
    topology, name = cluster.topology, cluster.topology.cluster
    if cluster.running():
        raise BackupError(f"{name} is running: {_ADVICE}")
    if not topology.etcd and with_etcd(
        topology, lambda etcd_store: read_configuration(etcd_store, name)
    ):
        namespace = topology.external_etcd.prefix if topology.external_etcd else ""
        prefix = namespace + Keys(name).prefix
        raise BackupError(f"the external etcd knows {name}: delete the keys in {prefix}")


def publish_revocations(topology: Topology, revoked: RevocationList) -> None:
    """Merges the revocation list into etcd, from which nodes that join later get it."""
    prefix = Keys(topology.cluster).revoked

    async def merge(etcd_store: KeyValueRequests) -> None:
        """Writes to etcd each certificate revocation that it lacks or has with an older date."""
        known = {each.key: parse_time(each.value) for each in (await etcd_store.list(prefix)).pairs}
        for name, cutoff in revoked.items():
            key = prefix + name
            if not name.endswith("#last-valid") and (key not in known or known[key] < cutoff):
                await etcd_store.transact((), [Put(key, cutoff.isoformat().encode())])

    with_etcd(topology, merge)
    etcd_auth.remove_revoked_users(topology)  # etcd itself ignores the list


def _write_node_directory(image: Path, revoked: RevocationList, folder: Path) -> None:
    """Writes the revocation list and the restored ledger into a node's data directory."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    # First, so that the node refuses revoked terminals before etcd has the list.
    save_revocations(folder / REVOKED_FILE, revoked)
    with image.open("rb") as content:
        install_disk(content, folder)
