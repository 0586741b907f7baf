"""Measures one replica's routine audit on ledgers of different sizes, after the same traffic."""

import random
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import msgspec

from loadtest.bench import ledger
from loadtest.bench.rounds import interleave
from loadtest.runs import preload
from node.ledger.commands import Command, Type, encode_batch, newest_format
from node.replication.interface import HaltCause, Write
from node.replication.log import Entry, chain_hash
from node.storage import AuditFailed, AuditJob, Store
from node.storage.recovery import make_disk

_BATCH: Final = 250
_REFUND_EVERY: Final = 20


class AuditTimes(msgspec.Struct):
    """Audit durations for one ledger size, in seconds including process start-up.

    The first routine audit of a disk reads every row; `routine_s` has the later ones.
    """

    records: int
    disk_bytes: int
    first_s: float
    routine_s: list[float] = []
    full_s: float | None = None


def measure(
    folder: Path,
    sizes: Sequence[int],
    *,
    changes: int,
    rounds: int,
    full: bool,
    log: Callable[[str], None],
) -> list[AuditTimes]:
    """Build a ledger of each size below `folder`, and time its audits in interleaved rounds.

    Raises `AuditFailed` if an audit finds a problem or misses a record, and the store's errors.
    """
    with ExitStack() as stack:
        results = {}
        for number, size in enumerate(sizes):
            log(f"building a ledger of {size:,} records")
            replica = stack.enter_context(closing(_Replica(folder / str(number), size)))
            log("running its first routine audit, which reads every row")
            first_s = replica.time_audit()
            disk_bytes = sum(file.stat().st_size for file in replica.disk.iterdir())
            results[replica] = AuditTimes(size, disk_bytes, first_s)
        for number, order in interleave(list(results), rounds):
            log(f"round {number} of {rounds}")
            for replica in order:
                replica.settle(changes)
                results[replica].routine_s.append(replica.time_audit())
        if full:
            log("running full audits")
            for replica, times in results.items():
                times.full_s = replica.time_audit(full=True)
        return list(results.values())


class _Replica:
    """A real store without a cluster around it, and its listener."""

    def __init__(self, folder: Path, records: int) -> None:
        folder.mkdir()
        self.disk = make_disk(folder)
        ledger.fill([self.disk], records)
        self._store, recovered = Store.open(folder, node="bench")
        self._store.start(self)
        self._last = recovered.end
        self._history = self._records = records
        self._random = random.Random(0)

    def settle(self, count: int) -> None:
        """Write `count` generated payments to the store, and wait until their rows are on disk."""
        numbers = range(self._records, self._records + count)
        for start in range(0, count, _BATCH):
            commands = tuple(map(self._command, numbers[start : start + _BATCH]))
            payload = encode_batch(self._store.prune_stamp_ms, commands, newest_format())
            index, epoch = self._last.index + 1, self._last.epoch
            chain = chain_hash(self._last.hash, index, epoch, payload)
            self._last = Entry(index, epoch, payload, chain)
            self._store.write(Write(index, epoch, 0, None, (self._last,)))
            self._store.apply([self._last])
        self._records += count
        with closing(self._store.export(0).result()) as lines:
            next(lines)

    def time_audit(self, *, full: bool = False) -> float:
        """Run an audit and return its duration in seconds. Raises `AuditFailed`."""
        started = time.perf_counter()
        report = self._store.audit(0, AuditJob(incremental=not full)).result()
        if report.problem or report.records != self._records:
            raise AuditFailed(report.problem or f"audited {report.records} of {self._records}")
        return time.perf_counter() - started

    def close(self) -> None:
        """Close the benchmark replica's store."""
        self._store.close()

    def persisted(self, number: int) -> None:
        """Ignore the store's notification that a write is durable."""

    def failed(self, reason: str, cause: HaltCause) -> None:
        """Ignore the store's failure notification, because its next call raises the error."""

    def _command(self, number: int) -> Command:
        """Build the next benchmark command: a sale, or a partial refund of a random old sale."""
        command = preload.sale(number)
        if number % _REFUND_EVERY:
            return command
        original = preload.sale(self._random.randrange(self._history)).key
        return msgspec.structs.replace(
            command, type=Type.REFUND, amount_minor=1, original_key=original
        )
