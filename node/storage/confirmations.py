"""Syncs the high-water record after each commit, and only then reports the write (D2, D5).

One transaction's order is fixed: its commit, its record, its report. The writer need not wait for
the last two, so one transaction's record is synced while the next one is committed. A record names
only what is already on disk, and the writer waits for all records before it deletes a log's tail.
"""

import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from queue import SimpleQueue
from typing import NamedTuple

from node.replication.log import Entry
from node.storage.disk import Disk, Listener, Step


class _Commit(NamedTuple):
    """The promise and the log's end after a transaction, and the number of its last write."""

    promised: int
    end: Entry
    number: int | None


class Confirmations(ABC):
    """The commits that wait for their high-water record. `listener` must be set before the first.

    A subclass runs `work` beside the writer: on a thread, or in the simulator's virtual time.
    """

    listener: Listener

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._unconfirmed: deque[_Commit] = deque()

    def add(self, promised: int, end: Entry, number: int | None) -> None:
        """Queue a finished commit. `number` is None if it includes no numbered write."""
        self._unconfirmed.append(_Commit(promised, end, number))
        self._wake()

    def drain(self) -> Generator[Step]:
        """Yield steps for the writer until every commit so far is confirmed."""
        while self._unconfirmed:
            yield partial(self.wait)

    def work(self) -> Generator[Step]:
        """Yield the syncs of the high-water record. One covers all the commits that wait."""
        while commits := self._unconfirmed.copy():
            promised, end, _ = commits[-1]
            mark = self._disk.mark
            if (mark.promised, mark.index, mark.hash) != (promised, end.index, end.hash):
                yield partial(self._disk.set_high_water, promised, end.index, end.hash)
            numbers = [commit.number for commit in commits if commit.number is not None]
            if numbers:
                self.listener.persisted(numbers[-1])
            for _ in commits:
                self._unconfirmed.popleft()

    @abstractmethod
    def wait(self) -> None:
        """Block the writer while `work` runs. Raises the error that has ended it."""

    @abstractmethod
    def _wake(self) -> None:
        """Have `work` run soon."""


class ConfirmationThread(Confirmations):
    """Confirms commits on a thread, until an error. Only the writer thread adds them or waits."""

    def __init__(self, disk: Disk, on_error: Callable[[], None]) -> None:
        """`on_error` must make the writer call `raise_if_failed`."""
        super().__init__(disk)
        self._on_error = on_error
        self._problem: Exception | None = None
        self._is_stopping = False
        self._wake_ups: SimpleQueue[threading.Event | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="store-confirmer", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Confirm the remaining commits, unless an error prevents it, and end the thread."""
        self._is_stopping = True
        self._wake()
        self._thread.join()

    def wait(self) -> None:
        """Block until the commits so far are confirmed. Raises the error that prevents it."""
        is_done = threading.Event()
        self._wake_ups.put(is_done)
        is_done.wait()
        self.raise_if_failed()

    def raise_if_failed(self) -> None:
        """Raise the error of a failed sync or report, after which nothing was confirmed."""
        if self._problem is not None:
            raise self._problem

    def _wake(self) -> None:
        self._wake_ups.put(None)

    def _run(self) -> None:
        """Run `work` after each wake-up, and tell a writer that waits for it."""
        is_last_turn = False
        while not is_last_turn:
            is_done = self._wake_ups.get()
            is_last_turn = self._is_stopping
            if self._problem is None:
                try:
                    for step in self.work():
                        step()
                except Exception as problem:
                    self._problem = problem
                    self._on_error()
            if is_done is not None:
                is_done.set()
