"""Helpers for the store's tests: sample logs, a recording listener and damaged disks."""

import json
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

from node.ledger.apply import Interim
from node.ledger.commands import (
    AcquirerResult,
    Command,
    Receipt,
    Service,
    Type,
    encode_batch,
    idempotency_key,
    result_command,
)
from node.replication.interface import HaltCause, Install, Write
from node.replication.log import GENESIS_HASH, Entry, chain_hash
from node.replication.messages import Offer
from node.storage import Recovered, SnapshotFile, Store
from node.storage.faults import CHECK_MS
from node.storage.scrub import Scanner
from tests.waiting import until

WAIT_S = 120.0
DATABASE = "disk/settlement.db"
STAMP_MS = 1_700_000_000_000
"""Entry n of `log` is stamped n ms later."""
OPENED: list[Store] = []
"""Those that `opened` has started: a fixture closes them after each test."""


def sale(stan: int, terminal: str = "T0000001", amount_minor: int = 1200) -> Command:
    return Command(
        key=idempotency_key(terminal, 20261123, stan, Type.SALE),
        fingerprint=stan.to_bytes(16, "big"),
        merchant="M000001",
        terminal=terminal,
        service=Service.CREDIT,
        brand="VISA",
        type=Type.SALE,
        amount_minor=amount_minor,
        currency="JPY",
        business_date=20261123,
        stan=stan,
        card_token="tok_0001",
        card_last4="4242",
    )


def log(
    count: int, *, commands: int = 2, epoch: int = 1, after: Entry | None = None
) -> list[Entry]:
    """`count` entries of `commands` sales each, chained after `after`."""
    first, chain = (after.index + 1, after.hash) if after else (1, GENESIS_HASH)
    entries = []
    for index in range(first, first + count):
        sales = tuple(sale(epoch * 100_000 + index * commands + n) for n in range(commands))
        payload = encode_batch(STAMP_MS + index, sales)
        chain = chain_hash(chain, index, epoch, payload)
        entries.append(Entry(index, epoch, payload, chain))
    return entries


def acquired_sale(number: int) -> tuple[Command, list[Entry]]:
    """Return a sale, and a log that makes it pending at an acquirer and then approves it."""
    payment = msgspec.structs.replace(sale(number), acquirer="cards")
    approval = AcquirerResult("000000001000", "00", "123456")
    entries, chain = [], GENESIS_HASH
    for index, command in enumerate(
        (payment, result_command(Type.RESOLVE, payment.key, approval)), 1
    ):
        payload = encode_batch(STAMP_MS + index, (command,))
        chain = chain_hash(chain, index, 1, payload)
        entries.append(Entry(index, 1, payload, chain))
    return payment, entries


class RecordingListener:
    """A store listener that records its callbacks and lets a test wait for them."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.number = 0
        self.index = 0
        self.receipts: list[tuple[int, tuple[Receipt, ...]]] = []
        self.failures: list[str] = []
        self.order: list[str] = []
        self.cause: HaltCause | None = None
        self.on_failed: Callable[[], None] = lambda: None

    def persisted(self, number: int) -> None:
        """Record the number of the last durable write, and wake any waiter."""
        with self.changed:
            self.number = number
            self.order.append(f"persisted {number}")
            self.changed.notify_all()

    def apply(self, store: Store, entries: Sequence[Entry]) -> None:
        """Apply entries to `store`, and record the applied index and their receipts."""
        for index, receipts in store.apply(entries):
            with self.changed:
                self.index = index
                self.receipts.append((index, receipts))

    def failed(self, reason: str, cause: HaltCause) -> None:
        """Record why the store halted, and wake any waiter."""
        with self.changed:
            self.cause = cause
            self.failures.append(reason)
            self.order.append("failed")
            self.on_failed()
            self.changed.notify_all()

    def until(self, met: Callable[[RecordingListener], bool]) -> None:
        """Wait for a condition, and fail the test on a timeout or if the store fails meanwhile."""
        with self.changed:
            self.changed.wait_for(lambda: met(self) or bool(self.failures), WAIT_S)
            assert met(self), f"received {self.order}, failures {self.failures}"

    def until_failed(self) -> str:
        with self.changed:
            assert self.changed.wait_for(lambda: bool(self.failures), WAIT_S)
            return self.failures[0]


class HeldCall:
    """A method of the disk that blocks until the test lets it go, as a slow sync would."""

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method
        self._called = threading.Event()
        self.released = threading.Event()

    def __call__(self, *arguments: object) -> None:
        self._called.set()
        assert self.released.wait(WAIT_S)
        self._method(*arguments)

    def await_call(self) -> None:
        assert self._called.wait(WAIT_S)


@contextmanager
def held(disk: object, name: str) -> Iterator[HeldCall]:
    """Block the disk's method `name` for the duration of the block."""
    call = HeldCall(getattr(disk, name))
    setattr(disk, name, call)
    try:
        yield call
    finally:
        call.released.set()


def opened(folder: Path, **options: object) -> tuple[Store, RecordingListener, Recovered]:
    """Open and start a store, and return it with its listener and recovered state."""
    store, recovered = Store.open(folder, node="a1", **options)  # type: ignore[arg-type]
    OPENED.append(store)
    listener = RecordingListener()
    store.start(listener)
    return store, listener, recovered


def settle(
    store: Store, listener: RecordingListener, entries: list[Entry], *, first_number: int = 1
) -> None:
    """Writes and applies entries one commit each, and waits for the last."""
    for number, entry in enumerate(entries, first_number):
        store.write(Write(number, entry.epoch, 1, None, (entry,)))
        listener.apply(store, [entry])
        listener.until(lambda e, n=number: e.number >= n)  # type: ignore[misc]


def crash_image(folder: Path, to: Path) -> Path:
    """Copy the folder as a crash would leave it, with no write in progress."""
    shutil.copytree(folder, to)
    return to


def settled_and_flushed(folder: Path, count: int) -> tuple[Store, RecordingListener, list[Entry]]:
    """A store of cluster "tokyo" that has settled `count` entries, all its rows on disk."""
    store, listener, _ = opened(folder)
    store.bind_cluster("tokyo")
    entries = log(count)
    settle(store, listener, entries)
    flush(store)
    return store, listener, entries


def flush(store: Store) -> None:
    """Waits until the applied rows have left the write-ahead log for the database file."""
    store.audit(0).result(WAIT_S)
    until(lambda: not store._database.has_unprotected_rows)


def pruned_to(store: Store, index: int) -> None:
    """Waits until the log begins after `index`."""
    until(lambda: store.prune_index == index, f"the log is pruned to {index}")


def await_pass(scanner: Scanner, count: int = 1) -> None:
    """Waits until the scanner has finished `count` scans, or has stopped."""
    until(lambda: scanner.passes >= count or not scanner.is_alive())


def flip(file: Path, offset: int, mask: int = 1) -> None:
    """Inverts bits of one byte in place, as a faulty device would."""
    with file.open("r+b") as stream:
        (byte,) = os.pread(stream.fileno(), 1, offset)
        os.pwrite(stream.fileno(), bytes([byte ^ mask]), offset)


def reopened(folder: Path, **options: object) -> Recovered:
    """Open and close the store, and return the recovered state."""
    store, recovered = Store.open(folder, node="a1", **options)  # type: ignore[arg-type]
    store.close()
    return recovered


def restore_older_copy(folder: Path, entries: list[Entry], at: int) -> None:
    """Apply all entries, then restore the database file as it was after entry `at`."""
    for some in (entries[:at], entries[at:]):
        store, listener, _ = opened(folder)
        settle(store, listener, some, first_number=some[0].index)
        store.close()
        if some[0].index == 1:
            older = (folder / DATABASE).read_bytes()
    (folder / DATABASE).write_bytes(older)


def break_disk(faults: Path, **fault: object) -> None:
    """Inject a disk fault and wait until it takes effect. No arguments clear the fault."""
    faults.write_text(json.dumps(fault))
    time.sleep(CHECK_MS / 1000)


def fetched(
    store: Store, made: SnapshotFile, *, number: int, promised: int = 1, revision: int = 1
) -> tuple[Install, Path]:
    """Copy a snapshot to `store` as a fetch would, and return the arguments of `install`."""
    offer = Offer(9, made.index, made.epoch, made.hash)
    part = store.snapshot_part(made.index, made.hash)
    part.write_bytes(made.path.read_bytes())
    store.check_snapshot(part, offer)
    return Install(number, promised, revision, offer), part


def open_transaction_count(store: Store) -> int:
    """Return the number of open transactions at the first terminal."""
    found = store.read_interim_totals("T0000001", 1)
    assert isinstance(found, Interim)
    return found.totals[0].count
