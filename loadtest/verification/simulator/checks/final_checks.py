"""End-of-run checks: compares the terminals' history with the replicas' ledgers.

Builds the same evidence as a drill, in memory. Responses for entries discarded by a promotion with
loss (X4) are excluded by key, index and timestamp, so any other loss is still detected.

The loss report need not list a record that its source has archived.
"""

from collections.abc import Collection, Hashable, Iterable, Iterator
from dataclasses import replace
from typing import Final

import msgspec

from coordinator.configuration import ReplicaId
from loadtest.client.history import History, ResultRecord
from loadtest.evidence.bundle import to_ledger
from loadtest.evidence.ledger import Archive, Audit, Evidence, Ledger
from loadtest.verification.simulator.hosts.operators import STOPPED
from loadtest.verification.simulator.world import World
from node.ledger.commands import Type, decode_batch
from node.ledger.tables import Record, Table, decode_record
from node.ledger.windows import read_schedule
from node.replication.log import BEGINNING, Entry
from node.storage import audit
from node.storage.export import export_lines
from node.storage.schema import Meta
from node.storage.snapshot import FrozenLedger

_WINDOW_EXEMPT: Final = frozenset({0, Type.REVERSAL, Type.ADVICE, Type.ORDER})
"""Types that a window does not stop; 0: a tombstone."""

Settlement = tuple[str, int, int]
"""Identifies one settlement: key, log index and leader timestamp in milliseconds."""


def collect_evidence(world: World) -> Evidence:
    """Collect the history, every running replica's ledger and every in-sync replica's audit."""
    configuration = world.etcd.configuration
    counted = configuration.members if configuration else frozenset[ReplicaId]()
    given_up = configuration.given_up if configuration else frozenset[ReplicaId]()
    incarnations = [node.running for node in world.nodes.values() if node.running is not None]
    contents_by_replica = {process.me: process.store.copy_contents() for process in incarnations}
    # Replicas mostly end with the same bytes, which need only one export and one audit.
    exported: dict[Hashable, Ledger] = {}
    audited: dict[Hashable, Audit] = {}
    ledgers, audits = [], []
    for replica, frozen in contents_by_replica.items():
        data = _replicated_data(frozen)
        if data not in exported:
            exported[data] = to_ledger(export_lines(frozen, replica.node), (), str(replica))
        ledger = exported[data]
        meta = msgspec.structs.replace(ledger.meta, node=replica.node, disk_id=frozen.meta.disk_id)
        ledgers.append(replace(ledger, meta=meta, in_sync=replica in counted))
        if replica in counted:
            if data not in audited:
                audited[data] = _audit(replica.node, frozen)
            audits.append(msgspec.structs.replace(audited[data], node=replica.node))
    return Evidence(
        history=without_settlements(world.history, settlements(world.invariants.given_up.values())),
        ledgers=tuple(ledgers),
        audits=tuple(audits),
        missing=tuple(str(replica) for replica in sorted(counted - contents_by_replica.keys())),
        given_up=frozenset(map(str, given_up)),
        archive=_export_archive(world),
    )


def _replicated_data(frozen: FrozenLedger) -> Hashable:
    """Return all that an export or an audit reads of a replica, except its disk's id."""
    rows = tuple(tuple(frozen.rows.scan(table)) for table in Table)
    return frozen.meta.cluster_id, frozen.meta.base, frozen.last, tuple(frozen.entries()), rows


def _export_archive(world: World) -> Archive | None:
    """Return the archived version of each deleted row, or None in a run without retention."""
    if world.retention_observer is None:
        return None
    rows = world.retention_observer.deleted
    frozen = FrozenLedger(Meta(""), BEGINNING, rows, lambda: iter(()), lambda: None)
    exported = to_ledger(export_lines(frozen, "archive"), (), "the archive")
    return Archive(exported.records, exported.closings)


def window_violation(world: World) -> str:
    """Describe a transaction that a service window should have blocked, or return ""."""
    for name, node in world.nodes.items():
        if node.running is None:
            continue
        rows = node.running.store.copy_rows()
        records = [decode_record(row) for _, row in rows.scan(Table.RECORD)]
        ordered = {record.receipt.key: record.receipt.index for record in records}
        for window in read_schedule(rows).windows:
            since = ordered[f"windows.{window.id[1:]}"]
            for record in records:
                receipt = record.receipt
                all_closed = record.type == Type.CLOSE and not record.service
                index, stamp_ms = _admitted_at(world, record)
                if (
                    index > since
                    and window.start_ms <= stamp_ms < window.end_ms
                    and (record.service in STOPPED or all_closed)
                    and record.type not in _WINDOW_EXEMPT
                ):
                    return f"{name} has {receipt.key}, settled while {window.id} stopped it"
    return ""


def _admitted_at(world: World, record: Record) -> tuple[int, int]:
    """Return the index and timestamp of the entry that logged a record's own command.

    A payment that an acquirer decides gets its record later, from the entry with its result.
    """
    if record.acquirer:
        logged = world.acquirer_observer.committed[record.receipt.rrn]
        return logged.entry.index, logged.stamp_ms
    return record.receipt.index, record.receipt.settled_at_ms


def why_not_in_sync(world: World) -> str:
    """Describe a node that is down, out of sync or damaged, or return ""."""
    configuration = world.etcd.configuration
    if configuration is None:
        return "there is no configuration"
    for name, node in world.nodes.items():
        if node.running is None:
            return f"{name} does not run"
        if node.running.me not in configuration.members:
            return _not_in_sync(node.running.me)
        if node.disk.is_damaged:
            return f"{node.running.me} is in sync with damaged data"
    return ""


def reasons_from_probation(world: World) -> Iterator[str]:
    """Yield what `why_not_in_sync` may report only for a deferred admission (S7, S8, H4)."""
    for node in world.nodes.values():
        if node.running is not None:
            status = node.running.engine.status()
            if status.slow_cause or (status.slow_site_failed and status.slow_site == node.site):
                yield _not_in_sync(node.running.me)
            for peer in status.peers:
                if peer.held_out:
                    yield _not_in_sync(ReplicaId(peer.node, peer.disk_id))


def _not_in_sync(replica: ReplicaId) -> str:
    """Describe a running replica that is not a member."""
    return f"{replica} is not in sync"


def why_not_converged(world: World) -> str:
    """Return "" if all nodes are in sync and have fully applied the same log, else the reason."""
    missing = why_not_in_sync(world)
    if missing:
        return missing
    ends: dict[tuple[int, bytes], str] = {}
    for name, node in world.nodes.items():
        assert node.running is not None, "every node is in sync"
        state = node.running.replica.state
        if min(state.applied, state.durable_index) < state.log.last_index:
            return f"{name} has not applied and synced all {state.log.last_index} entries"
        ends.setdefault((state.log.last_index, state.log.last.hash), name)
    if len(ends) > 1:
        words = ", ".join(f"{name} at {index}" for (index, _), name in ends.items())
        return f"logs differ: {words}"
    return ""


def settlements(entries: Iterable[Entry]) -> frozenset[Settlement]:
    """Return the idempotency key, index and timestamp of each payment in the log `entries`."""

    def yield_settlements() -> Iterator[Settlement]:
        """Yield (key, log index, timestamp) for each logged command and the one it refers to."""
        for entry in entries:
            if entry.payload:
                batch = decode_batch(entry.payload)
                for command in batch.commands:
                    yield command.key, entry.index, batch.stamp_ms
                    # A reversal that arrives first is recorded under the original's key.
                    yield command.original_key, entry.index, batch.stamp_ms

    return frozenset(yield_settlements())


def without_settlements(history: History, lost: Collection[Settlement]) -> History:
    """Return the request history without the responses to the `lost` payments."""
    return replace(
        history, heard=tuple(line for line in history.heard if _settlement_of(line) not in lost)
    )


def _settlement_of(line: ResultRecord) -> Settlement | None:
    """Return a response's (idempotency key, log index, timestamp); None without a reply."""
    reply = line.reply
    return (reply.key, reply.index, reply.settled_at_ms) if reply is not None else None


def _audit(node: str, frozen: FrozenLedger) -> Audit:
    """Run the node's real ledger audit on a simulated replica, and return it as evidence."""
    report = audit.audit_ledger(frozen)
    return Audit(
        node=node,
        index=report.index,
        chain_hash=report.chain_hash.hex(),
        ledger_digest=report.ledger_digest.hex(),
        totals_json=report.totals_json,
        records=report.records,
        problem=report.problem,
    )
