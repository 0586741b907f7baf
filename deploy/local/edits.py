"""Compares a topology with the one that a local cluster was last started with."""

from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus
from deploy.local import etcd, started
from deploy.local.folder import Folder
from deploy.operations.unapplied_edits import running_copies_min
from deploy.topology import Topology
from deploy.topology.changes import Applied, Edit, describe_edits, find_edits

_CONFIRMED: Final = "copies-min-confirmed"
"""A marker file: etcd has the stored `copies_min`. Releases up to 0.3.0 let the two differ."""


def confirm_copies_min(root: Path, status: ClusterStatus) -> None:
    """Record whether the cluster that was started in `root` runs with its stored `copies_min`."""
    if running_copies_min(status) == status.topology.copies_min:
        (root / _CONFIRMED).touch()
    else:
        (root / _CONFIRMED).unlink(missing_ok=True)


def edits_ignored_at_start(root: Path, topology: Topology) -> list[Edit]:
    """List the edits that starting the cluster in `root` with `topology` would not apply.

    There are none if the start creates the cluster, as with an empty etcd or another engine.
    """
    folder = Folder(root)
    stored = folder.stored_topology()
    if stored is None or bool(stored.postgres) != bool(topology.postgres):
        return []
    if topology.external_etcd:
        exists = any(any(folder.data(node.name).glob("*")) for node in stored.nodes)
        exists = exists and bool(stored.external_etcd)
    else:
        exists = any(etcd.has_data(folder.data(member.name)) for member in topology.etcd)
    if not exists:
        return []
    return [
        edit
        for edit in find_edits(stored, topology)
        if edit.rule.applied.blocks_start or edit.rule.applied is Applied.AS_INITIAL_VALUE
    ]


def check_start(root: Path, topology: Topology) -> list[Edit]:
    """Raise `ClusterError` if `kessai up` must refuse `topology`; else list the ignored edits."""
    as_it_is = f"`kessai up -t {topology.cluster}` starts it as it is now"
    if (root / started.CUT_OVER).exists():  # so other members suggest an outdated file
        edits = find_edits(Folder(root).topology(), topology)
        if moved := [e for e in edits if e.rule.applied is Applied.AT_RESTART_OR_BY_RECONFIGURE]:
            raise ClusterError(
                f"a cutover or reconfiguration has changed {topology.cluster}: "
                f"{describe_edits(moved)}. {as_it_is}"
            )
    ignored = edits_ignored_at_start(root, topology)
    if not (root / _CONFIRMED).exists():  # the file may be right: compare it after the start
        ignored = [edit for edit in ignored if edit.key != "copies_min"]
    if refused := describe_edits(edit for edit in ignored if edit.rule.applied.blocks_start):
        raise ClusterError(f"a start cannot apply this topology, but {as_it_is}: {refused}")
    return ignored
