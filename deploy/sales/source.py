"""Reads a merchant's day from the cluster, preferring the standby site.

Before each read, the replica must have every payment that was acknowledged before the request.
One that fails, or does not catch up within `_CATCH_UP_S`, is passed over for the next.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import date, datetime
from typing import Final

import grpc
import msgspec

from coordinator.tls.connections import Credentials
from deploy.clusters import ClusterError
from deploy.clusters.clock import Clock
from deploy.clusters.node_client import (
    OPTIONS,
    WRITER,
    Control,
    ControlError,
    NodeStatus,
    StatusPoll,
    leader_of,
)
from deploy.sales.transactions import Transaction, to_transactions
from deploy.topology import Endpoint, Topology
from kessai_wire.control_pb2 import SalesChunk
from kessai_wire.keepalive import keepalive_options
from node.ledger.tables import Record, TerminalTotals, decode_record, decode_terminal_totals
from node.ledger.windows import decode_windows

_STATUS_TIMEOUT_S: Final = 1.0
_STATUS_MAX_AGE_S: Final = 2.0
_CONFIRM_TIMEOUT_S: Final = 3.0
_CATCH_UP_S: Final = 0.5
"""How long a read waits for replicas to apply what the leader has, before it reads the leader."""

_CATCH_UP_POLL_S: Final = 0.01
_LEADER_POLL_S: Final = 0.2
_OPTIONS: Final = (
    *OPTIONS,
    # A read may take a minute, so pings have to detect a node that hangs or is cut off.
    *keepalive_options(interval_ms=1_000, timeout_ms=5_000),
    ("grpc.http2.max_pings_without_data", 0),
)


class Day:
    """One merchant's business day, from one consistent view of the ledger.

    `is_complete`: the view is known to have every payment acknowledged before the read began.
    `is_archived`: the date is before the horizon, so any of its transactions may be missing.
    """

    def __init__(self, merchant: str, chunks: Iterator[SalesChunk], is_current: bool) -> None:
        header = next(chunks)
        self.is_complete = is_current and not header.may_be_behind
        self.is_archived: bool = header.is_archived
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
            """Decode and yield this merchant's payments from the stream; save terminal totals."""
            for chunk in self._chunks:
                for terminal, row in chunk.totals.items():
                    totals[terminal] = decode_terminal_totals(row)
                for record in map(decode_record, chunk.records):
                    # A terminal may have served another merchant too. Type 0 is a tombstone.
                    if record.merchant == self.merchant and record.type:
                        yield record

        return to_transactions(records(), totals)


class _Behind(ClusterError):
    """No reachable node is known to have every acknowledged payment."""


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
        self._leader: Endpoint | None = None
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

    def read[T](
        self, merchant: str, day: date, consume: Callable[[Day], T], wait_s: float = 0
    ) -> T:
        """Stream one day of a merchant's sales from a node to a callback, and return its result.

        The day is marked as incomplete if no leader confirms a node's view within `wait_s`.
        If a node fails in mid-stream, `consume` is called again with the next node.
        Raises `ClusterError` if no node can be read.
        """
        deadline = time.monotonic() + wait_s
        while True:
            if (index := self._acknowledged_index()) is not None:
                with suppress(_Behind):
                    return self._read_from_any(merchant, day, consume, index)
            if time.monotonic() >= deadline:
                return self._read_from_any(merchant, day, consume, None)
            time.sleep(_LEADER_POLL_S)

    def _acknowledged_index(self) -> int | None:
        """Ask the leader which log index a complete view of sales needs; None if no leader serves.

        It is 0 with PostgreSQL, where each node compares its standby with the primary.
        """
        for _ in range(2):  # the cached leader may have been replaced
            self._endpoints()
            if not (endpoint := self._leader):
                break
            with suppress(ControlError), self._connect(endpoint) as control:
                if leader := leader_of({"": control.confirm_leader(_CONFIRM_TIMEOUT_S)}):
                    return 0 if leader.role == WRITER else leader.applied_index
            self._expires = 0.0
        return None

    def _read_from_any[T](
        self, merchant: str, day: date, consume: Callable[[Day], T], index: int | None
    ) -> T:
        """Read a day's sales from the first node that has applied `index` or, with None, responds.

        Raises `_Behind` if no node has applied it, or another `ClusterError`.
        """
        problem, tried = ClusterError("no node is reachable"), set[str]()
        deadline = time.monotonic() + _CATCH_UP_S
        while endpoint := next((e for e in self._endpoints() if e.address not in tried), None):
            tried.add(endpoint.address)
            try:
                with self._connect(endpoint) as control:
                    if not _catches_up(control, index or 0, deadline):
                        continue
                    with closing(control.sales(merchant, int(f"{day:%Y%m%d}"))) as chunks:
                        found = Day(merchant, chunks, index is not None)
                        if found.is_complete or index is None:
                            return consume(found)
            except ControlError as failed:
                if failed.code is grpc.StatusCode.ABORTED:
                    raise  # it is still scanning the date, and another node would start over
                problem, self._expires = failed, 0.0
        raise problem if index is None else _Behind()

    @contextmanager
    def _connect(self, endpoint: Endpoint) -> Iterator[Control]:
        """Lend a connection to a node. It is kept for the next call, unless this one raises."""
        with self._lock:
            version = self._version
            control = self._idle.pop(endpoint, None) or Control(endpoint, _OPTIONS)
        with ExitStack() as cleanup:
            cleanup.push(control)
            yield control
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
                statuses = self._poll_nodes(_STATUS_TIMEOUT_S)
                if not rank_nodes(statuses):
                    statuses = self._poll_nodes(10)
                leader = leader_of(statuses)
                self._ranked = [nodes[name] for name in rank_nodes(statuses)]
                self._leader = nodes.get(leader.node) if leader else None
                self._expires = time.monotonic() + _STATUS_MAX_AGE_S
            return self._ranked

    def _poll_nodes(self, timeout_s: float) -> dict[str, NodeStatus | None]:
        """Request every node's status; None for one that does not respond."""
        statuses = self._poll.ask(timeout_s)
        if not all(statuses.values()):
            self._poll.close()  # else gRPC keeps redialling between requests
        return statuses


def _catches_up(control: Control, index: int, deadline: float) -> bool:
    """Wait until a node has applied a given log entry; return False if the deadline passes."""
    return not index or Clock().wait(
        lambda: control.status(_CONFIRM_TIMEOUT_S).applied_index >= index,
        deadline - time.monotonic(),
        _CATCH_UP_POLL_S,
    )
