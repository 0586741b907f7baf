"""Initialises a cluster once, and refuses to put an empty ledger in place of a lost one."""

import secrets
from typing import NamedTuple, Protocol

from coordinator import bootstrap
from coordinator.bootstrap import BootstrapPlan, InitialiseError, LedgerLost
from coordinator.configuration import Configuration
from coordinator.records import Keys
from coordinator.runtime.clocks import wall_ms
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.node_client import NodeStatus
from deploy.operations.database_schema import has_schema, initialise_schema
from deploy.topology import Topology
from node.ledger.references import new_ledger_base


class RecordedCluster(Protocol):
    """A cluster that keeps its id outside its data directories. Methods raise `ClusterError`."""

    topology: Topology
    used_serial: int | None
    """The highest reference serial that the operator knows an earlier ledger to have used."""

    def recorded_id(self) -> str:
        """Return the cluster id saved by an earlier start; "" if there is none."""

    def record_id(self, cluster_id: str) -> None:
        """Save the cluster id, so that a later start can detect that the data was lost."""

    def has_empty_disk(self, node: str) -> bool:
        """Whether a node has no data."""

    def statuses(self, timeout_s: float = 1.0) -> dict[str, NodeStatus | None]:
        """Each node's status; None for an unreachable node."""


class Initialised(NamedTuple):
    """A cluster's configuration, and whether it has just been created."""

    configuration: Configuration
    is_new: bool


def reference_base(topology: Topology, used_serial: int | None) -> int:
    """Return the serial above which a new ledger numbers its receipts (N5).

    `used_serial` is the highest that the operator knows to be used. Raises `ClusterError`.
    """
    if used_serial is None and not topology.real_acquirers:
        return 0
    try:
        return new_ledger_base(used_serial or 0, wall_ms())
    except ValueError as problem:
        raise ClusterError(str(problem)) from problem


def plan_of(topology: Topology, used_serial: int | None = None) -> BootstrapPlan:
    """Return a new cluster's initial configuration: sites, nodes and a random cluster id.

    It is written to etcd at the first start (E1).
    """
    return BootstrapPlan(
        sites={site.name: [node.name for node in site.nodes] for site in topology.sites},
        active_site=topology.active_site,
        copies_min=topology.copies_min,
        cluster_id=secrets.token_hex(8),
        in_batches=frozenset(site.name for site in topology.sites if site.batch_every_ms),
        reference_base=reference_base(topology, used_serial),
    )


def refuse_lost_ledger(cluster: RecordedCluster) -> None:
    """Raise `LedgerLost` if the cluster has run before, but every node's disk is now empty.

    Call it before starting anything: a restore needs data directories that are still empty.
    """
    topology = cluster.topology
    if topology.postgres and not topology.patroni:
        return
    former_id = cluster.recorded_id()
    if former_id and all(cluster.has_empty_disk(node.name) for node in topology.nodes):
        raise LedgerLost(topology.cluster, former_id, database=bool(topology.postgres))


def initialise_etcd(cluster: RecordedCluster) -> Initialised:
    """Create the initial configuration unless one exists, and record the cluster id.

    Restored nodes are accepted. Raises `InitialiseError` unless all nodes are up and either empty
    or restored, `LedgerLost` if they should not be empty, and `EtcdRequestError`.
    """
    topology, name = cluster.topology, cluster.topology.cluster
    found = with_etcd(topology, lambda etcd: bootstrap.read_configuration(etcd, name))
    if is_new := found is None:
        plan, former_id = plan_of(topology, cluster.used_serial), cluster.recorded_id()
        found = with_etcd(
            topology, lambda etcd: bootstrap.initialise(etcd, name, plan, former_id=former_id)
        )
    assert found is not None
    cluster.record_id(found.cluster_id)
    if not is_new:
        _refuse_replaced_disks(cluster, found)
    return Initialised(found, is_new)


def initialise_database(cluster: RecordedCluster) -> str:
    """Create or migrate the PostgreSQL schema, and return the cluster id.

    Raises `LedgerLost` if the database should have a schema already, or `ClusterError`.
    """
    topology = cluster.topology
    if (former_id := cluster.recorded_id()) and not has_schema(topology):
        nodes = topology.terminal_endpoints
        awaits_import = topology.hosts and not all(map(cluster.has_empty_disk, nodes))
        if not awaits_import:
            raise LedgerLost(topology.cluster, former_id, database=True)
    return initialise_schema(topology, reference_base(topology, cluster.used_serial))


def _refuse_replaced_disks(cluster: RecordedCluster, configuration: Configuration) -> None:
    """Raise `InitialiseError` if all nodes have new, empty disks but etcd lists the old ones.

    Without this check, the caller would wait for a leader that can never be elected.
    """
    topology, members = cluster.topology, set(map(str, configuration.members))
    nodes = cluster.statuses().values()
    if not all(each and not each.last_index and each.replica not in members for each in nodes):
        return
    discard = "move the data of its etcd members away"
    if external := topology.external_etcd:
        discard = f"delete the keys in {external.prefix}{Keys(topology.cluster).prefix}"
    raise InitialiseError(
        f"every node of {topology.cluster} has a new, empty disk, but etcd still has the "
        f"configuration of ledger {configuration.cluster_id}. Run `kessai down`, then bring the "
        "disks back or run `kessai backup restore --replace`. To abandon that ledger instead, "
        f"{discard} and run `kessai up --new-ledger`"
    )
