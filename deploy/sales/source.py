"""Reads a merchant's day from the cluster, preferring the standby site."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from datetime import date, datetime
from typing import Final, TypeVar

import msgspec

from coordinator.tls import Credentials
from deploy.clusters import ClusterError
from deploy.clusters.node_client import Control, ControlError, NodeStatus, StatusPoll, leader_of
from deploy.sales.transactions import Transaction
from deploy.topology import Endpoint, Topology
from kessai_wire.control_pb2 import SalesChunk
from node.ledger.tables import decode_record, decode_terminal_totals, terminal_of
from node.ledger.windows import decode_windows

T = TypeVar("T")

_STATUS_TIMEOUT_S: Final = 1.0
_STATUS_MAX_AGE_S: Final = 2.0


class Day:
    """One merchant's business day, from one consistent view of the ledger."""

    def __init__(self, merchant: str, chunks: Iterator[SalesChunk]) -> None:
        header = next(chunks)
        self.merchant = merchant
        self.name: str = header.name
        self.as_of_ms: int = header.as_of_ms
        self.windows = decode_windows(header.windows)
        self.revoked = msgspec.json.decode(header.revocations, type=dict[str, datetime])
        self._chunks = chunks

    def transactions(self) -> Iterator[Transaction]:
        """Stream the merchant's transactions and closes, once."""
        for chunk in self._chunks:
            next_close = {
                (terminal, service): total.close_number
                for terminal, row in chunk.totals.items()
                for service, total in decode_terminal_totals(row).items()
            }
            for record in map(decode_record, chunk.records):
                # A terminal may have served another merchant too. Type 0 is a tombstone.
                if record.merchant == self.merchant and record.type:
                    number = next_close.get((terminal_of(record.receipt.key), record.service), 0)
                    yield Transaction(record, 0 < record.close_number < number)


def rank_nodes(statuses: Mapping[str, NodeStatus | None]) -> list[str]:
    """The nodes in order of preference: in-sync standbys, in-sync followers, then the leader.

    The order is stable, so one replica takes the load and the quorum need not wait for it. The
    remaining replicas follow, the most current first; one that has halted is never read.
    """
    leader = leader_of(statuses)
    in_sync = (*leader.standby_in_sync, *leader.in_sync) if leader else ()
    preferred = [replica.partition("/")[0] for replica in in_sync]
    usable = {
        name: status
        for name, status in statuses.items()
        if status and status.role not in ("halted", "unconfigured")
    }

    def preference(name: str) -> tuple[int, int]:
        if name in preferred:
            return int(usable[name] is leader), preferred.index(name)
        return 2, -usable[name].applied_index

    return sorted(usable, key=preference)


class SalesSource:
    """A thread-safe reader that moves to another node when one fails."""

    def __init__(self, topology: Callable[[], Topology], tls: Credentials | None) -> None:
        """`topology` returns the current one, which a cutover changes."""
        self._topology = topology
        self._tls = tls
        self._lock = threading.Lock()
        self._ranked: list[Endpoint] = []
        self._expires = 0.0

    def read(self, merchant: str, day: date, consume: Callable[[Day], T]) -> T:
        """The result of `consume`, which is called again if a node fails in mid-stream.

        Raises `ClusterError` if no node can be read.
        """
        problem, tried = ClusterError("no node is reachable"), set[str]()
        while endpoint := next((e for e in self._endpoints() if e.address not in tried), None):
            tried.add(endpoint.address)
            try:
                with Control(endpoint) as control:
                    return consume(Day(merchant, control.sales(merchant, int(f"{day:%Y%m%d}"))))
            except ControlError as failed:
                problem, self._expires = failed, 0.0
        raise problem

    def _endpoints(self) -> list[Endpoint]:
        with self._lock:
            if time.monotonic() >= self._expires:
                nodes = {n.name: Endpoint(n.peers, self._tls) for n in self._topology().nodes}
                with closing(StatusPoll(nodes)) as poll:
                    # The second, longer attempt covers a cluster that is merely slow.
                    ranked = rank_nodes(poll.ask(_STATUS_TIMEOUT_S)) or rank_nodes(poll.ask(10))
                self._ranked = [nodes[name] for name in ranked]
                self._expires = time.monotonic() + _STATUS_MAX_AGE_S
            return self._ranked
