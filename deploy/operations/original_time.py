"""Stops an upgrade from changing ISO 8583 field 90 without the operator's consent.

Up to log format 6, a ledger does not store a payment's time, and field 90 has zeros in its place.
From format 7 on, the same topology sends the time, which a host may reject.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from deploy.clusters import ClusterError
from deploy.clusters.node_client import NodeStatus
from deploy.topology import Topology
from node.ledger.commands import ACQUIRER_FORMAT

SEND_FLAG: Final = "--send-original-time"


def check_upgrade(topology: Topology, nodes: Iterable[NodeStatus | None]) -> None:
    """Raise `ClusterError` if a newer log format would change what a running node sends."""
    simulated = {each.name for each in topology.acquirers if each.simulated}
    changing = {
        link.name
        for node in nodes
        if node is not None and node.log_format == ACQUIRER_FORMAT
        for link in node.acquirers
        if link.address and not link.omits_original_time
    }
    if names := sorted(changing - simulated):
        raise ClusterError(
            f"the upgrade is not finished: {_describe(names)}, and restart the upgraded nodes "
            f"with it. If the time is accepted, run `kessai upgrade finish {SEND_FLAG}`"
        )


def check_restore(topology: Topology) -> None:
    """Raise `ClusterError` if a ledger that has sent zeros would send the time in `topology`."""
    if names := [
        each.name for each in topology.acquirers if each.original_time and not each.simulated
    ]:
        raise ClusterError(
            f"the backup is from an earlier release: {_describe(names)}. "
            f"If the time is accepted, pass {SEND_FLAG}"
        )


def _describe(acquirers: Sequence[str]) -> str:
    """Say what would change for these acquirers, and which key prevents it."""
    return (
        f"{', '.join(acquirers)} would get the payment's time instead of zeros in field 90, and "
        "may then reject refunds and reversals. To keep the zeros, set `original_time = false` "
        "in [[acquirers]]"
    )
