"""The requests that a store queues for its writer."""

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import msgspec

from node.replication.interface import HaltCause, Install, Write
from node.storage.errors import StoreClosed, StoreFailed
from node.storage.ledger_tables import Changes
from node.storage.views import ViewKind


class AppliedEntry(msgspec.Struct, frozen=True):
    """Store request: flush, in due course, the rows that applying entry `index` has changed.

    `stamp_ms` is the newest timestamp up to that entry.
    """

    index: int
    stamp_ms: int
    changes: Changes


class Bind(msgspec.Struct, frozen=True):
    """Store request: persist the id of the cluster that this disk belongs to."""

    cluster_id: str


class Prune(msgspec.Struct, frozen=True):
    """Store request: delete the log up to `index` when idle."""

    index: int


class InstallFile(msgspec.Struct, frozen=True):
    """Store request: install the snapshot in `file`."""

    install: Install
    file: Path


class ReadAt(msgspec.Struct, frozen=True):
    """Store request: call `read` while the ledger on disk is at exactly `index` (0 for now).

    `read` must eventually resolve `done`, and must not raise. For a `BRIEF` view the ledger on
    disk may be older: `WriteScheduler.held_changes` then has the rest.
    """

    index: int
    read: Callable[[], None]
    done: Future[Any]
    kind: ViewKind = ViewKind.LONG


class Fail(msgspec.Struct, frozen=True):
    """Store request: stop with an error that another thread has met."""

    reason: str
    cause: HaltCause


class Stop(msgspec.Struct, frozen=True):
    """Store request: finish the earlier requests, then shut down."""


Request = Write | AppliedEntry | Bind | Prune | InstallFile | ReadAt | Fail | Stop


def fail_pending_reads(requests: Iterable[Request], problem: StoreFailed | StoreClosed) -> None:
    """Fails the futures of the reads among `requests`."""
    for request in requests:
        if isinstance(request, ReadAt):
            refuse_read(request, problem)


def start_read(read: ReadAt) -> None:
    """Start a read, unless its caller has cancelled it."""
    if read.done.set_running_or_notify_cancel():
        read.read()


def refuse_read(read: ReadAt, problem: Exception) -> None:
    """Fail a read, unless its caller has cancelled it."""
    if read.done.set_running_or_notify_cancel():
        read.done.set_exception(problem)
