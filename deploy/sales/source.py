"""Reads a merchant's day from the cluster, preferring the standby site."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from datetime import date, datetime
from typing import Final, TypeVar

import msgspec

from coordinator.tls import Credentials
from deploy.clusters import ClusterError
from deploy.clusters.node_client import (
    OPTIONS,
    Control,
    ControlError,
    NodeStatus,
    StatusPoll,
    leader_of,
)
from deploy.sales.transactions import Transaction, to_transactions
from deploy.topology import Endpoint, Topology
from kessai_wire.control_pb2 import SalesChunk
from node.ledger.tables import Record, TerminalTotals, decode_record, decode_terminal_totals
from node.ledger.windows import decode_windows

T = TypeVar("T")

_STATUS_TIMEOUT_S: Final = 1.0
_STATUS_MAX_AGE_S: Final = 2.0
_OPTIONS: Final = (
    *OPTIONS,
    # A read may take a minute, so pings have to detect a node that hangs or is cut off.
    ("grpc.keepalive_time_ms", 1000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
)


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
        """Stream the merchant's transactions and end-of-day closes. Can be iterated only once."""
        totals: dict[str, TerminalTotals] = {}

        def records() -> Iterator[Record]:
            """Yield the merchant's records from the stream, and collect terminal totals."""
            for chunk in self._chunks:
                for terminal, row in chunk.totals.items():
                    totals[terminal] = decode_terminal_totals(row)
                for record in map(decode_record, chunk.records):
                    # A terminal may have served another merchant too. Type 0 is a tombstone.
                    if record.merchant == self.merchant and record.type:
                        yield record

        return to_transactions(records(), totals)


def rank_nodes(statuses: Mapping[str, NodeStatus | None]) -> list[str]:
    """Order the nodes to read sales from: in-sync standbys, in-sync followers, then the leader.

    The order is stable, so one replica takes the load and the quorum need not wait for it. The
    remaining replicas follow, the most current first; one that has halted is never read.
    """
    leader = leader_of(statuses)
    in_sync = (*leader.standby_in_sync, *leader.in_sync) if leader else ()
    usable = {
        name: status
        for name, status in statuses.items()
        if status and status.role not in ("halted", "unconfigured")
    }

    def preference(name: str) -> tuple[int, int]:
        """Return a node's rank as a source of sales data; lower is preferred."""
        if usable[name].replica in in_sync:
            return int(usable[name] is leader), in_sync.index(usable[name].replica)
        return 2, -usable[name].applied_index

    return sorted(usable, key=preference)


class SalesSource:
    """A thread-safe reader that moves to another node when one fails."""

    def __init__(self, topology: Callable[[], Topology], tls: Credentials) -> None:
        """Create a reader of the nodes' sales data, without connecting yet.

        `topology` returns the current topology, which a cutover changes.
        """
        self._topology = topology
        self._tls = tls
        self._lock = threading.RLock()
        self._ranked: list[Endpoint] = []
        self._expires = 0.0
        self._poll = StatusPoll({})
        self._idle: dict[Endpoint, Control] = {}
        self._version: object = None  # the addresses and certificate of the open connections

    def close(self) -> None:
        """Close the connections that are not in use."""
        with self._lock:
            self._poll.close()
            while self._idle:
                self._idle.popitem()[1].close()

    def read(self, merchant: str, day: date, consume: Callable[[Day], T]) -> T:
        """Stream a merchant's sales of one day from a node to `consume`, and return its result.

        If a node fails in mid-stream, `consume` is called again with the next node.
        Raises `ClusterError` if no node can be read.
        """
        problem, tried = ClusterError("no node is reachable"), set[str]()
        while endpoint := next((e for e in self._endpoints() if e.address not in tried), None):
            tried.add(endpoint.address)
            try:
                with self._stream(endpoint, merchant, day) as chunks:
                    return consume(Day(merchant, chunks))
            except ControlError as failed:
                problem, self._expires = failed, 0.0
        raise problem

    @contextmanager
    def _stream(
        self, endpoint: Endpoint, merchant: str, day: date
    ) -> Iterator[Iterator[SalesChunk]]:
        """Open a stream of a merchant's sales of one day from the node at `endpoint`.

        The connection is kept for the next call, unless this one raises.
        """
        with self._lock:
            version = self._version
            control = self._idle.pop(endpoint, None) or Control(endpoint, _OPTIONS)
        with ExitStack() as cleanup:
            cleanup.push(control)
            with closing(control.sales(merchant, int(f"{day:%Y%m%d}"))) as chunks:
                yield chunks
            with self._lock:
                if version == self._version and endpoint not in self._idle:
                    self._idle[endpoint] = control
                    cleanup.pop_all()

    def _endpoints(self) -> list[Endpoint]:
        """Return the node endpoints to read sales from, best first, cached briefly."""
        with self._lock:
            if time.monotonic() >= self._expires:
                nodes = {n.name: Endpoint(n.peers, self._tls) for n in self._topology().nodes}
                if (version := (nodes, self._tls.version)) != self._version:
                    self.close()
                    self._version, self._poll = version, StatusPoll(nodes)
                # The second, longer attempt covers a cluster that is merely slow.
                ranked = self._rank(_STATUS_TIMEOUT_S) or self._rank(10)
                self._ranked = [nodes[name] for name in ranked]
                self._expires = time.monotonic() + _STATUS_MAX_AGE_S
            return self._ranked

    def _rank(self, timeout_s: float) -> list[str]:
        """Poll the nodes, and return their names with the best source of sales data first."""
        statuses = self._poll.ask(timeout_s)
        if not all(statuses.values()):
            self._poll.close()  # else gRPC keeps redialling between requests
        return rank_nodes(statuses)
