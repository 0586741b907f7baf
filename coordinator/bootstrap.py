"""Creates a cluster's initial configuration (E1). An operator does this once; nodes never do.

Without the CLI, run `python -m coordinator.bootstrap REQUEST.json`.
"""

import asyncio
import contextlib
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from coordinator.cluster_id import ClusterIdFile
from coordinator.configuration import Configuration, ConfigurationError, ReplicaId
from coordinator.etcd.client import EtcdClient
from coordinator.keyvalue import (
    EtcdRequestError,
    Get,
    KeyValueRequests,
    OutcomeUnknown,
    Put,
    Unchanged,
)
from coordinator.records import Keys, NodeRecord
from coordinator.runtime.installation import doc_path
from coordinator.superseded import is_copied
from coordinator.tls.connections import credentials

_POLL_S: Final = 0.2

WAIT_MS: Final = 20_000
"""Maximum time to wait for the nodes to register in etcd."""

EXIT_LEDGER_LOST: Final = 3
"""The command's exit status for `LedgerLost`, which a retry cannot resolve."""


class InitialiseError(Exception):
    """The cluster cannot be initialised, or not yet. The message gives the reason."""


class LedgerLost(InitialiseError):
    """The cluster has had a ledger, and initialising it again would create an empty one."""

    def __init__(
        self, cluster: str, former_id: str, *, database: bool = False, command: str = "up"
    ) -> None:
        found = "its database has none" if database else "its nodes are empty"
        recover = (
            f"Check the DSN, or restore the database ({doc_path('operations/database.md')})"
            if database
            else "Bring the data directories back, or run `kessai backup restore` "
            f"({doc_path('operations/backup.md')})"
        )
        super().__init__(
            f"{cluster} has had a ledger (cluster id {former_id}), but {found}. An empty ledger "
            f"would charge retries again and repeat reference numbers. {recover}. To abandon all "
            f"earlier payments instead, run `kessai {command} --new-ledger`"
        )
        self.former_id = former_id


class BootstrapPlan(msgspec.Struct, frozen=True):
    """The nodes and settings of a new cluster's initial configuration.

    `cluster_id` is new and random. `in_batches` lists the asynchronous standby sites, whose in-sync
    sets start empty (X6). An empty ledger's reference numbers start above `reference_base` (N5).
    """

    sites: Mapping[str, Sequence[str]]
    active_site: str
    copies_min: int
    cluster_id: str
    in_batches: frozenset[str] = frozenset()
    reference_base: int = 0


async def read_configuration(etcd_client: KeyValueRequests, cluster: str) -> Configuration | None:
    """Read the cluster's configuration from etcd; None if the cluster is not initialised.

    Raises `InitialiseError` if it is invalid, or `EtcdRequestError` if etcd is unavailable.
    """
    key = Keys(cluster).configuration
    outcome = await etcd_client.transact((), (Get(key),))
    if (pair := outcome.found.get(key)) is None:
        return None
    if is_copied(pair.create_revision, outcome.revision):
        raise InitialiseError(f"{key} was copied from an earlier etcd: see `kessai status`")
    try:
        return Configuration.from_json(pair.value)
    except ConfigurationError as problem:
        raise InitialiseError(f"{key} in etcd: {problem}") from problem


async def initialise(
    etcd_client: KeyValueRequests,
    cluster: str,
    plan: BootstrapPlan,
    wait_ms: int = WAIT_MS,
    *,
    former_id: str = "",
) -> Configuration:
    """Write a new cluster's first configuration to etcd once all its nodes have registered.

    The nodes must be empty.

    Nodes may instead all have the same restored ledger, whose cluster id then replaces the plan's.
    An existing configuration is returned unchanged; its cluster id shows whether this plan created
    it. Raises `InitialiseError` for nodes that are not empty or still missing after `wait_ms`, or
    `EtcdRequestError` if etcd is unavailable.

    `former_id` is the id of the cluster's earlier ledger. Empty nodes then raise `LedgerLost`.
    """
    if not plan.sites.get(plan.active_site):
        raise InitialiseError(f"the active site {plan.active_site!r} has no nodes")
    clock = asyncio.get_running_loop().time
    until = clock() + wait_ms / 1000
    keys = Keys(cluster)
    planned = {keys.node(name): name for names in plan.sites.values() for name in names}
    while True:
        found = await read_configuration(etcd_client, cluster)
        if found is not None:
            return found
        pairs = [pair for pair in (await etcd_client.list(keys.nodes)).pairs if pair.key in planned]
        records = (NodeRecord.from_json(pair.value) for pair in pairs)
        nodes = {record.node: record for record in records if record is not None}
        missing = [name for name in planned.values() if name not in nodes]
        if not missing:
            if former_id and not any(node.last_index for node in nodes.values()):
                raise LedgerLost(cluster, former_id)
            put = Put(keys.configuration, _initial_configuration(plan, nodes).to_json())
            # If there is still none, and no node has said anything new meanwhile.
            guards = [Unchanged(pair.key, pair.mod_revision) for pair in pairs]
            # The next iteration reads the result, even if the outcome is unknown.
            with contextlib.suppress(OutcomeUnknown):
                await etcd_client.transact([Unchanged(keys.configuration, 0), *guards], (put,))
        elif clock() >= until:
            raise InitialiseError(
                f"not registered under {keys.nodes} in etcd: {', '.join(missing)}; "
                "are these nodes running?"
            )
        else:
            await asyncio.sleep(_POLL_S)


def _initial_configuration(plan: BootstrapPlan, nodes: Mapping[str, NodeRecord]) -> Configuration:
    """Build the first configuration. Raises `InitialiseError` for an unsuitable node."""
    sites = {site: [nodes[name] for name in names] for site, names in plan.sites.items()}
    planned = [node for there in sites.values() for node in there]
    restored_id = _restored_cluster_id(planned)
    for site, there in sites.items():
        for node in there:
            if node.site != site:
                raise InitialiseError(f"{node.node} reports site {node.site!r}, not {site!r}")
    in_sync = {
        site: frozenset(
            ReplicaId(node.node, node.disk) for node in there if site not in plan.in_batches
        )
        for site, there in sites.items()
    }
    log_format = min(node.log_format for node in planned)
    try:
        return Configuration(
            restored_id or plan.cluster_id,
            plan.active_site,
            in_sync,
            plan.copies_min,
            log_format=log_format,
            reference_base=0 if restored_id else plan.reference_base,  # a restore has its own (N4)
        )
    except ConfigurationError as problem:
        raise InitialiseError(str(problem)) from problem


def _restored_cluster_id(nodes: Sequence[NodeRecord]) -> str:
    """Return the cluster id of the backup restored on all nodes, or "" if all nodes are empty.

    Raises `InitialiseError` for any other disks.
    """
    first = nodes[0].restored
    if first and all((node.restored, node.last_index) == (first, first[1]) for node in nodes):
        return first[0]
    full = [f"{node.node} (last index {node.last_index})" for node in nodes if node.last_index]
    if full:
        partly_restored = any(node.restored for node in nodes)
        raise InitialiseError(
            f"a new cluster needs empty nodes, but these have log entries: {', '.join(full)}"
            + ("; one restore must cover all nodes" if partly_restored else "")
        )
    return ""


class BootstrapRequest(msgspec.Struct, frozen=True):
    """The bootstrap command's input file: a plan, etcd endpoints and a certificate directory.

    `id_file` is an optional `ClusterIdFile`, with which a second initialisation is refused.
    """

    cluster: str
    etcd: tuple[str, ...]
    deadline_ms: int
    tls: str
    plan: BootstrapPlan
    id_file: str = ""


async def _bootstrap(order: BootstrapRequest) -> Configuration:
    """Connect to etcd, initialise the cluster, and record its id in the id file."""
    etcd_client = EtcdClient(order.etcd, order.deadline_ms, credentials(order.tls))
    record = ClusterIdFile(Path(order.id_file)) if order.id_file else None
    try:
        former_id = record.read() if record else ""
        made = await initialise(etcd_client, order.cluster, order.plan, former_id=former_id)
    finally:
        await etcd_client.close()
    if record:
        record.write(made.cluster_id)
    return made


if __name__ == "__main__":
    order = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=BootstrapRequest)
    try:
        made = asyncio.run(_bootstrap(order))
    except LedgerLost as problem:
        print(LedgerLost(order.cluster, problem.former_id, command="compose"), file=sys.stderr)
        sys.exit(EXIT_LEDGER_LOST)
    except (InitialiseError, EtcdRequestError, OSError) as problem:
        sys.exit(str(problem))
    print("made" if made.cluster_id == order.plan.cluster_id else "was there already")
