"""Splits the time that a payment spends in a node into stages (docs/latency.md). No I/O.

Clocks are read per batch. A request adds one lookup and one histogram update, and its response
metadata reuses the text of its batch. Event loop only.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from time import perf_counter
from typing import Final
from urllib.parse import quote

from node.metrics import Histogram

TIMING_KEY: Final = "kessai-timing"
"""Metadata: "1" in a request, and the stages in the trailer of its response."""

TIMING_REQUESTED: Final = (TIMING_KEY, "1")

RECENT_BATCHES: Final = 1024
"""Completed batches whose timing is kept for the requests that have yet to be answered."""


@dataclass(slots=True)
class BatchTiming:
    """The stages of one batch, in seconds.

    `fsync_s` and `replication_s` are the parts of the commit that were spent waiting for this
    node's disk and for other nodes. They are None if the engine cannot observe them.
    """

    commit_s: float
    apply_s: float
    fsync_s: float | None = None
    replication_s: float | None = None
    completed_at: float = 0.0
    text: str = ""

    def format(self, share: float = 1.0) -> str:
        """Return the batch's timings in ms as text, such as `commit=1.20,apply=0.30`.

        Each time is multiplied by `share`.
        """
        scale = 1000 * share
        text = f"commit={self.commit_s * scale:.2f},apply={self.apply_s * scale:.2f}"
        if self.fsync_s is None or self.replication_s is None:
            return text
        fsync_ms, replication_ms = self.fsync_s * scale, self.replication_s * scale
        return f"{text},fsync={fsync_ms:.2f},replication={replication_ms:.2f}"


class StageRecorder:
    """Feeds the stage histograms, and describes the stages of single requests."""

    def __init__(self, node: str, histograms: Mapping[str, Histogram]) -> None:
        self._node = quote(node, safe="")
        self._histograms = histograms
        self._observe_queue = histograms["queue"].observe
        self._recent: OrderedDict[int, BatchTiming] = OrderedDict()

    def record_batch(self, index: int, commands: int, timing: BatchTiming) -> None:
        """Add a batch's commit, apply, fsync and replication times to the latency histograms.

        Call it before the handlers of its requests resume.
        """
        histograms = self._histograms
        histograms["commit"].observe_many(timing.commit_s, commands)
        histograms["apply"].observe_many(timing.apply_s, commands)
        if timing.fsync_s is not None and timing.replication_s is not None:
            histograms["fsync"].observe_many(timing.fsync_s, commands)
            histograms["replication"].observe_many(timing.replication_s, commands)
        self._recent[index] = timing
        if len(self._recent) > RECENT_BATCHES:
            self._recent.popitem(last=False)

    def record_reply(self, index: int, received_at: float, now: float, describe: bool) -> str:
        """Record the stage times of a reply whose receipt has log index `index`.

        With `describe`, return its metadata value.
        The queue stage is all the time outside the batch, so the stages add up to `now` minus
        `received_at`. A retry that joined its original in flight gets a share of the batch.
        """
        elapsed_s, timing = now - received_at, self._recent.get(index)
        if timing is None or timing.completed_at < received_at:  # replayed from the ledger
            self._observe_queue(elapsed_s)
            stages = "commit=0,apply=0"
            return f"node={self._node},queue={elapsed_s * 1000:.2f},{stages}" if describe else ""
        batch_s = timing.commit_s + timing.apply_s
        queue_s = elapsed_s - batch_s if elapsed_s > batch_s else 0.0
        self._observe_queue(queue_s)
        if not describe:
            return ""
        if elapsed_s < batch_s:
            stages = timing.format(elapsed_s / batch_s)
        else:
            stages = timing.text = timing.text or timing.format()
        return f"node={self._node},queue={queue_s * 1000:.2f},{stages}"


@dataclass(slots=True)
class _Entry:
    """A log entry in flight. Each event has its time and the fsync total at that time."""

    index: int
    proposed: tuple[float, float]
    durable: tuple[float, float] | None = None
    committed: tuple[float, float] | None = None


class LogTimer:
    """Times the entries that a leader proposes to the replicated log.

    `fsync_seconds` returns the total time that this node's store has spent in fsync.
    """

    def __init__(
        self,
        recorder: StageRecorder,
        fsync_seconds: Callable[[], float],
        clock: Callable[[], float] = perf_counter,
    ) -> None:
        self._recorder = recorder
        self._fsync_seconds = fsync_seconds
        self._clock = clock
        self._entries: dict[int, _Entry] = {}
        self._not_durable: deque[_Entry] = deque()
        self._not_committed: deque[_Entry] = deque()
        self._last_fsync_s = 0.0  # of the entry that last reached this node's disk

    def on_proposed(self, index: int) -> None:
        """Start timing an entry that was appended to the log."""
        entry = self._entries[index] = _Entry(index, (self._clock(), self._fsync_seconds()))
        self._not_durable.append(entry)
        self._not_committed.append(entry)

    def advance(self, durable_index: int, commit_index: int) -> None:
        """Record the time at which log entries reach this node's disk or are committed."""
        waiting = self._not_durable
        while waiting and waiting[0].index <= durable_index:
            entry = waiting.popleft()
            entry.durable = self._clock(), self._fsync_seconds()
            self._last_fsync_s = _fsync_between(entry.proposed, entry.durable)
        waiting = self._not_committed
        while waiting and waiting[0].index <= commit_index:
            waiting.popleft().committed = self._clock(), self._fsync_seconds()

    def on_applied(self, index: int, commands: int) -> None:
        """Finish timing an entry. Entries that this leader did not propose are ignored."""
        entry = self._entries.pop(index, None)
        if entry is None or not commands:
            return
        applied = self._clock(), self._fsync_seconds()
        committed = entry.committed or applied
        commit_s = committed[0] - entry.proposed[0]
        if entry.durable and entry.durable <= committed:
            # While an entry waits only for other nodes, later entries' fsyncs do not delay it.
            fsync_s = _fsync_between(entry.proposed, entry.durable)
            replication_s = committed[0] - entry.durable[0]
        else:
            # The others were first. Among equal disks that is chance, and no sign of a slow link.
            # An fsync is counted only when it ends, so the last write stands in for this one.
            fsync_s = min(commit_s, self._last_fsync_s)
            replication_s = commit_s - fsync_s
        timing = BatchTiming(
            commit_s=commit_s,
            apply_s=applied[0] - committed[0],
            fsync_s=fsync_s,
            replication_s=replication_s,
            completed_at=applied[0],
        )
        self._recorder.record_batch(index, commands, timing)

    def clear(self) -> None:
        """Forget the entries in flight, because the leader has stepped down."""
        self._entries.clear()
        self._not_durable.clear()
        self._not_committed.clear()


def _fsync_between(start: tuple[float, float], end: tuple[float, float]) -> float:
    """Return the seconds spent in fsync between two samples, capped at the time between them.

    A sample is a clock reading and the total fsync time so far.
    """
    return min(end[0] - start[0], end[1] - start[1])
