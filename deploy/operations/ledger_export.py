"""Streams a running cluster's ledger, and fails unless the copy is current and complete."""

from __future__ import annotations

import threading
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from typing import Final

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import poll_nodes
from deploy.clusters.node_client import Control, ControlError, NodeStatus, leader_of
from deploy.topology import Endpoint

IDLE_TIMEOUT_S: Final = 120.0
_STATUS_TIMEOUT_S: Final = 5.0
_DEADLINE_S: Final = 86_400.0


class _Line(msgspec.Struct):
    """The fields of an export's first and last line (node/storage/export.py)."""

    kind: str
    index: int = 0
    lines: int = 0


_decode_line: Final = msgspec.json.Decoder(_Line).decode


def export_current_ledger(endpoints: Mapping[str, Endpoint]) -> Generator[str]:
    """Yield the export of the serving node, on either engine. Raises `ClusterError`.

    The last checks follow the last line, so do not use the lines before the generator has ended.
    """
    before = _find_serving_node(endpoints)
    with Control(endpoints[before.node]) as control:
        try:
            yield from verify_export(_export_until_idle(control), before.applied_index)
        except ControlError as problem:
            raise ClusterError(f"{before.node} could not export the ledger: {problem}") from problem
    if _find_serving_node(endpoints).epoch != before.epoch:
        raise ClusterError("the leader changed during the export: run the command again")


def verify_export(lines: Iterable[str], min_index: int) -> Iterator[str]:
    """Pass on an export's lines. Raises `ClusterError` if it is cut short or before `min_index`."""
    count, last = 0, ""
    try:
        for count, last in enumerate(lines, 1):
            if count == 1 and (index := _decode_line(last).index) < min_index:
                raise ClusterError(f"the export is stale: it has index {index}, not {min_index}")
            yield last
        is_complete = count > 1 and _decode_line(last) == _Line("end", lines=count - 1)
    except msgspec.MsgspecError:
        is_complete = False
    if not is_complete:
        raise ClusterError(f"the export was cut short after {count:,} lines: run the command again")


def _find_serving_node(endpoints: Mapping[str, Endpoint]) -> NodeStatus:
    """Return the status of the leader, or of a writer on PostgreSQL. Raises `ClusterError`."""
    if (leader := leader_of(poll_nodes(endpoints, _STATUS_TIMEOUT_S))) is None:
        raise ClusterError("no node is serving, so none has a current ledger: see `kessai status`")
    return leader


def _export_until_idle(control: Control) -> Iterator[str]:
    """Yield a node's export. If the node hangs, close the connection and raise `ClusterError`."""
    received_at, finished, timed_out = time.monotonic(), threading.Event(), threading.Event()

    def close_when_idle() -> None:
        """Close the connection once no line has arrived for the idle timeout."""
        while not finished.wait(IDLE_TIMEOUT_S / 10):
            if time.monotonic() - received_at > IDLE_TIMEOUT_S:
                timed_out.set()
                control.close()
                return

    threading.Thread(target=close_when_idle, daemon=True).start()
    try:
        for line in control.export(timeout_s=_DEADLINE_S):
            received_at = time.monotonic()
            yield line
    except ControlError as problem:
        if timed_out.is_set():
            message = f"{control.endpoint}: the export sent nothing for {IDLE_TIMEOUT_S:g} s"
            raise ClusterError(message) from problem
        raise
    finally:
        finished.set()
