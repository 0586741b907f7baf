"""Chooses the nodes to back up from, and reads their log and snapshots."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple

import grpc

from deploy.backup import BackupError
from deploy.backup.layout import Head
from deploy.backup.repository import decode_entries
from deploy.clusters.node_client import OPTIONS
from deploy.topology import Endpoint
from kessai_wire import control_pb2 as pb
from kessai_wire.control_pb2_grpc import ControlStub
from node.replication.log import Entry

PART_BYTES: Final = 16 * 1024 * 1024

_STATUS_TIMEOUT_S: Final = 3.0
_LOG_TIMEOUT_S: Final = 20.0
_OPTIONS: Final = (
    *OPTIONS,
    # A snapshot has no deadline, so pings have to detect a node that hangs.
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.http2.max_pings_without_data", 0),
    # A fixed flow control window bounds what is buffered while the target is slow.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 * 1024 * 1024),
)


class NodeError(BackupError):
    """A node cannot serve the backup; another one may."""


class LogGap(NodeError):
    """The log does not continue the backup: it was pruned, or has diverged."""


class LogBatch(NamedTuple):
    """An entry and some that follow it, the node's commit index, and its revocation list."""

    entries: list[Entry]
    committed: int
    revocations: bytes


def lineage_of(status: pb.NodeStatus) -> tuple[str, int]:
    """The cluster id and the number of discarded replicas: see `Timeline`."""
    return status.cluster_id, len(status.given_up)


class ClusterSource:
    """Connections for one upload. Call `discover` first; `close` cancels calls from any thread."""

    def __init__(self, endpoints: Mapping[str, Endpoint]) -> None:
        self._endpoints = endpoints
        self._channels = {
            name: grpc.secure_channel(each.address, each.tls.channel(), _OPTIONS)
            if each.tls
            else grpc.insecure_channel(each.address, _OPTIONS)
            for name, each in endpoints.items()
        }
        self._stubs = {name: ControlStub(channel) for name, channel in self._channels.items()}
        self.nodes: list[str] = []
        """The in-sync replicas: the most advanced first, but the leader last."""
        self.leader: pb.NodeStatus | None = None
        self.lineage = ("", 0)

    def discover(self) -> None:
        """Finds the in-sync replicas of the newest configuration. Raises `NodeError`."""
        statuses = self._statuses()
        newest = max(statuses.values(), key=lambda s: (len(s.given_up), s.configuration_revision))
        self.lineage, members = lineage_of(newest), {*newest.in_sync, *newest.standby_in_sync}
        usable = {
            name: status
            for name, status in statuses.items()
            if f"{status.node}/{status.disk_id}" in members and lineage_of(status) == self.lineage
        }
        if not usable:
            raise NodeError(f"no in-sync replica among the reachable nodes: {', '.join(statuses)}")
        self.nodes = sorted(usable, key=lambda n: (usable[n].serving, -usable[n].applied_index))
        leaders = (status for status in usable.values() if status.serving)
        self.leader = max(leaders, key=lambda status: status.epoch, default=None)

    def read_log(self, after: Head | None) -> LogBatch:
        """Reads from the first node that can. Without `after`, only the last committed entry."""
        request = pb.BackupRequest()
        if after is not None:
            request.after_index, request.after_hash = after.index, after.hash
        problems = []
        for node in self.nodes:
            try:
                with self._errors(node):
                    (chunk,) = self._stubs[node].Backup(request, timeout=_LOG_TIMEOUT_S)
                    self._check_lineage(chunk)
                    return LogBatch(decode_entries(chunk.data), chunk.index, chunk.revocations)
            except NodeError as problem:
                problems.append(problem)
        kind = LogGap if any(isinstance(each, LogGap) for each in problems) else NodeError
        raise kind("; ".join(map(str, problems)))

    def read_snapshot(self, node: str, min_index: int) -> tuple[pb.BackupChunk, Iterator[bytes]]:
        """A new snapshot's header, and its content in parts. Both raise `NodeError`."""
        with self._errors(node):
            chunks = self._stubs[node].Backup(pb.BackupRequest(snapshot=True))
            header = next(chunks)
            self._check_lineage(header)
            if header.index < min_index:
                raise ValueError(f"its ledger is at entry {header.index}, before {min_index}")
        return header, self._parts(node, chunks, header.snapshot_bytes)

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()

    def _parts(self, node: str, chunks: Iterator[pb.BackupChunk], left: int) -> Iterator[bytes]:
        part = bytearray()
        with self._errors(node):
            for chunk in chunks:
                part += chunk.data
                if len(part) >= min(left, PART_BYTES):
                    left -= len(part)
                    yield bytes(part)
                    part.clear()
            if left:
                raise ValueError("its snapshot was cut short")

    def _statuses(self) -> dict[str, pb.NodeStatus]:
        calls = {
            node: stub.Status.future(pb.StatusRequest(), timeout=_STATUS_TIMEOUT_S)
            for node, stub in self._stubs.items()
        }
        statuses, problems = {}, []
        for node, call in calls.items():
            try:
                with self._errors(node):
                    statuses[node] = call.result()
            except NodeError as problem:
                problems.append(str(problem))
        if not statuses:
            raise NodeError(f"no node responded: {'; '.join(problems)}")
        return statuses

    def _check_lineage(self, chunk: pb.BackupChunk) -> None:
        if lineage_of(chunk.status) != self.lineage:
            raise ValueError("its history changed during the call")

    @contextmanager
    def _errors(self, node: str) -> Iterator[None]:
        where = f"{node} at {self._endpoints[node]}"
        try:
            yield
        except ValueError as problem:
            raise NodeError(f"{where}: {problem}") from problem
        except grpc.RpcError as problem:
            if problem.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise NodeError(f"{where} runs a release or engine without backups") from problem
            kind = LogGap if problem.code() is grpc.StatusCode.OUT_OF_RANGE else NodeError
            raise kind(f"{where}: {problem.details()}") from problem
