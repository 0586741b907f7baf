"""Shared by the commands that read or write the records of a cluster's id and lines."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from deploy.cli import options, params
from deploy.clusters import ClusterError
from deploy.clusters.node_client import NodeStatus
from deploy.inputs import values
from deploy.local.folder import Folder
from deploy.local.line_record import ALLOW_FLAG, LineRecord, LineRecordFile
from deploy.operations.initialisation import reference_base
from deploy.operations.original_time import SEND_FLAG
from deploy.topology import Topology
from node.ledger.references import serial_of
lazy from deploy.hosts.cluster import SshCluster
lazy from deploy.local.processes import ProcessCluster

new_ledger_option: Final = click.option(
    "--new-ledger",
    is_flag=True,
    help="If the cluster has lost all its data, abandon its payments and start an empty ledger.",
)


after_reference_option: Final = click.option(
    "--after-reference",
    type=params.Parsed("rrn", lambda text: serial_of(values.clean(text))),
    help="Issue only reference numbers above this one, from the newest receipt.",
)

allow_real_acquirers_option: Final = click.option(
    ALLOW_FLAG,
    is_flag=True,
    help="Let a restored copy, or a ledger with test payments, use the real acquirers.",
)

send_original_time_option: Final = click.option(
    SEND_FLAG,
    is_flag=True,
    help="Let acquirers that got zeros in ISO 8583 field 90 get the payment's time.",
)


@dataclass(frozen=True, slots=True)
class Consent:
    """What the operator has allowed a start to do: the options of the same names."""

    new_ledger: bool
    after_reference: int | None
    allow_real_acquirers: bool


@contextmanager
def starting_ledger(cluster: ProcessCluster | SshCluster, consent: Consent) -> Iterator[str]:
    """Guards a block that starts or initialises a cluster. Yields the id of its earlier ledger.

    Raises `ClusterError` if the ledger must not use the topology's acquirers.
    """
    topology, file = cluster.topology, LineRecordFile(cluster.root, cluster.topology)
    former_id, record = cluster.recorded_id(), file.read()
    if not former_id:  # an earlier start failed, or a restore has not started the ledger yet
        record = LineRecord(is_copy=record.is_copy)
    needs_reference = consent.new_ledger and former_id and topology.real_acquirers
    if needs_reference and consent.after_reference is None and _may_be_lost(cluster):
        raise ClusterError(
            f"a new ledger must not repeat a reference number at the real acquirer "
            f"{topology.real_acquirers[0]}: add --after-reference with the highest one in its "
            "last daily file, or on the newest receipt"
        )
    record.check(topology, is_allowed=consent.allow_real_acquirers)
    cluster.used_serial = consent.after_reference
    reference_base(topology, cluster.used_serial)  # fails before the former id is forgotten
    if consent.new_ledger:
        cluster.allow_new_ledger()
    # A running local cluster keeps its topology, and refuses another one.
    if topology.hosts or not cluster.running():
        _store(file, record.using(topology))
    yield former_id
    if not (former_id and (consent.new_ledger or consent.after_reference is not None)):
        return
    if cluster.recorded_id() == former_id:
        option = "--new-ledger" if consent.new_ledger else "--after-reference"
        click.echo(f"Warning: the ledger still exists, so {option} changed nothing", err=True)
    else:
        _store(file, LineRecord().using(topology))


def _may_be_lost(cluster: ProcessCluster | SshCluster) -> bool:
    """Whether the cluster's ledger may be gone. A stopped database cannot be asked."""
    topology = cluster.topology
    return bool(topology.postgres) or all(map(cluster.has_empty_disk, topology.terminal_endpoints))


def _store(file: LineRecordFile, record: LineRecord) -> None:
    """Writes a record of the lines, unless there is nothing to record."""
    if record != LineRecord() or file.path.exists():
        file.write(record)


def cluster_with_record(topology: Topology, as_json: bool) -> ProcessCluster | SshCluster:
    """Returns a local or SSH cluster handle for reading and changing the saved cluster id."""
    if _is_compose(topology):
        return ProcessCluster(topology, _cluster_directory(topology))
    return options.cluster_of(topology, as_json)


def record_observed_id(topology: Topology, leader: NodeStatus | None) -> str:
    """Returns the cluster id that the leader reports, and tries to save it in a local file.

    This protects a cluster that an earlier release has initialised.
    """
    if leader is None or not leader.cluster_id:
        return ""
    folder = Folder(_cluster_directory(topology))
    with suppress(ClusterError):
        # A drill's cluster has the same name as the one in the folder, but other addresses.
        if topology.hosts or folder.topology().terminal_endpoints == topology.terminal_endpoints:
            folder.record_id(topology, leader.cluster_id)
    return leader.cluster_id


def _cluster_directory(topology: Topology) -> Path:
    """Returns a cluster's local state directory, which is separate for Docker Compose."""
    suffix = "-compose" if _is_compose(topology) else ""
    return options.CLUSTERS / f"{topology.cluster}{suffix}"


def _is_compose(topology: Topology) -> bool:
    """Whether the topology describes a cluster that Docker Compose runs."""
    return Folder(options.CLUSTERS / topology.cluster).is_compose_twin(topology)
