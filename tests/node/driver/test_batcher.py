"""The batcher: batching, retries (C1), and the outcomes after a loss of leadership (T9)."""

import asyncio
from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from node.command_queue import BACKLOG_S
from node.embedded.batcher import Batcher
from node.engine import NotProposed, OutcomeUnknown, Overloaded, StorageDown
from node.group_commit import HISTORY, MIN_GAP_S, SPACING, FixedPacer, GroupCommit
from node.ledger.admission import Refusal, RefusalKind
from node.ledger.commands import Command, Receipt, decode_batch, newest_format
from node.replication.interface import NotProposed as CoreNotProposed
from node.replication.interface import Placed
from node.settings import Limits
from node.timestamps import TimestampSource
from tests.node.api.fake_engine import approved
from tests.node.storage.parts import sale


class BatcherHarness:
    """A batcher whose ledger, replica and clock the test controls."""

    def __init__(
        self,
        *,
        waiting_commands: int = 100,
        batches_under_way: int = 1,
        batch_interval_ms: float = 0.0,
        gap_s: float = 0.0,
    ) -> None:
        self.proposed: list[tuple[int, bytes]] = []
        self.accepting = True
        self.ledger: dict[str, Receipt | Refusal] = {}
        self.broken: Exception | None = None
        self.proofs: list[asyncio.Future[None]] = []
        self.batcher = Batcher(
            admit=self._admit,
            propose=lambda ticket, payload, more: self.proposed.append((ticket, payload)),
            may_propose=lambda: self.accepting,
            confirm_leadership=self._prove,
            leader_endpoint=lambda: "127.0.0.1:7102",
            log_format=newest_format,
            stamps=TimestampSource(lambda: 1000, lambda: 0.0, lambda words: None),
            limits=Limits(waiting_commands, 64, batches_under_way, batch_interval_ms),
            pacer=FixedPacer(gap_s),
            reference_offset=lambda: 0,
            on_batch=lambda commands: None,
            on_answers=lambda batch, answers: None,
        )

    def _admit(self, commands: Sequence[Command], stamp_ms: int) -> list[Receipt | Refusal | None]:
        """Return each command's preset ledger result, or raise the preset error."""
        if self.broken is not None:
            raise self.broken
        return [self.ledger.get(command.key) for command in commands]

    def _prove(self) -> asyncio.Future[None]:
        """Start a leadership check, and return the future that the test resolves."""
        self.proofs.append(asyncio.get_running_loop().create_future())
        return self.proofs[-1]

    async def turn(self) -> None:
        """Run the callbacks that are ready on the event loop."""
        for _ in range(5):
            await asyncio.sleep(0)

    def commit(self, position: int) -> None:
        """Commit the proposed batch at `position`, approving all its commands."""
        index = position + 1
        commands = decode_batch(self.proposed[position][1]).commands
        self.batcher.on_placed(Placed(self.proposed[position][0], index=index, epoch=3))
        self.batcher.on_receipts([(index, tuple(approved(each, index=index) for each in commands))])

    def keys(self, position: int) -> list[str]:
        """Return the command keys of the proposed batch at `position`."""
        return [command.key for command in decode_batch(self.proposed[position][1]).commands]


async def test_concurrent_commands_share_a_batch_while_later_ones_wait_for_the_next() -> None:
    """Simultaneous payments are logged together; those that arrive later form the next batch."""
    harness = BatcherHarness()
    first = [harness.batcher.submit(sale(stan)) for stan in (1, 2, 3)]
    await harness.turn()
    later = [harness.batcher.submit(sale(stan)) for stan in (4, 5)]
    await harness.turn()
    assert len(harness.proposed) == 1
    assert len(harness.keys(0)) == 3

    harness.batcher.on_placed(Placed(harness.proposed[0][0], index=7, epoch=3))
    harness.batcher.on_receipts([(7, tuple(approved(sale(s), index=7) for s in (1, 2, 3)))])
    await harness.turn()
    assert [future.result().key for future in first] == [sale(s).key for s in (1, 2, 3)]  # type: ignore[union-attr]
    assert len(harness.keys(1)) == 2
    assert not any(future.done() for future in later)


async def test_C1_retry_of_an_uncommitted_command_waits_for_its_commit() -> None:
    harness = BatcherHarness()
    first = harness.batcher.submit(sale(1))
    await harness.turn()
    repeat = harness.batcher.submit(sale(1))
    await harness.turn()
    assert len(harness.proposed) == 1, "a repeat is not proposed a second time"
    assert not repeat.done(), "nor answered from what only the leader has"

    harness.batcher.on_placed(Placed(harness.proposed[0][0], index=2, epoch=3))
    await harness.turn()
    assert not repeat.done(), "placed is not committed"
    harness.batcher.on_receipts([(2, (approved(sale(1), index=2),))])
    original, again = first.result(), repeat.result()
    assert isinstance(original, Receipt)
    assert isinstance(again, Receipt)
    assert not original.replayed
    assert again.replayed
    assert again.rrn == original.rrn


async def test_C1_retry_of_a_committed_command_is_replayed_without_a_proposal() -> None:
    """A retry of a committed payment gets the stored receipt, with no new log entry."""
    harness = BatcherHarness()
    harness.ledger[sale(1).key] = approved(sale(1))
    for _ in range(2):
        again = harness.batcher.submit(sale(1))
        await harness.turn()
        assert again.result() == approved(sale(1))
    assert harness.proposed == []


async def test_C1_in_flight_key_reused_with_other_content_is_refused() -> None:
    """A payment is refused if a different, still pending payment has the same idempotency key."""
    harness = BatcherHarness()
    harness.batcher.submit(sale(1))
    other = harness.batcher.submit(replace(sale(1), fingerprint=b"other")).result()
    assert isinstance(other, Refusal)
    assert other.kind is RefusalKind.KEY_REUSED


async def test_R1_refusal_is_returned_only_after_leadership_is_confirmed() -> None:
    """A refusal based on the ledger is sent only once the node proves that it still leads."""
    harness = BatcherHarness()
    told = Refusal(RefusalKind.ORIGINAL_NOT_FOUND, "original_key", "no such transaction")
    harness.ledger[sale(1).key] = told
    refused = harness.batcher.submit(sale(1))
    await harness.turn()
    assert not refused.done(), "a fenced leader's ledger may be behind"
    harness.proofs[0].set_result(None)
    await harness.turn()
    assert refused.result() == told
    assert harness.proposed == []
    assert len(harness.batcher) == 0


async def test_R1_refused_command_raises_not_proposed_if_leadership_is_unconfirmed() -> None:
    """A leader that cannot prove it still leads asks for a retry instead of refusing a payment."""
    harness = BatcherHarness()
    harness.ledger[sale(1).key] = Refusal(RefusalKind.ORIGINAL_NOT_FOUND, "original_key", "no such")
    refused = harness.batcher.submit(sale(1))
    await harness.turn()
    harness.proofs[0].set_exception(OutcomeUnknown(""))
    await harness.turn()
    with pytest.raises(NotProposed):
        refused.result()


async def test_T9_step_down_leaves_appended_commands_unknown_and_queued_ones_not_proposed() -> None:
    """When a leader steps down, logged payments are "unknown" and queued ones "not executed"."""
    harness = BatcherHarness()
    placed = harness.batcher.submit(sale(1))
    repeat = harness.batcher.submit(sale(1))
    await harness.turn()
    harness.batcher.on_placed(Placed(harness.proposed[0][0], index=2, epoch=3))
    waiting = harness.batcher.submit(sale(2))
    harness.accepting = False
    harness.batcher.on_abandon()
    with pytest.raises(OutcomeUnknown):
        placed.result()
    with pytest.raises(OutcomeUnknown):
        repeat.result()
    with pytest.raises(NotProposed) as refused:
        waiting.result()
    assert refused.value.leader_endpoint == "127.0.0.1:7102"

    # What the entry became is for another leadership to say: this one is not answered twice.
    harness.batcher.on_receipts([(2, (approved(sale(1), index=2),))])
    assert len(harness.batcher) == 0


async def test_T9_batch_rejected_by_the_replica_fails_as_not_proposed() -> None:
    """If the replication layer rejects a batch, its payments fail as certainly not executed."""
    harness = BatcherHarness()
    future = harness.batcher.submit(sale(1))
    await harness.turn()
    harness.batcher.on_not_proposed(CoreNotProposed(harness.proposed[0][0], "a2"))
    with pytest.raises(NotProposed):
        future.result()
    harness.batcher.submit(sale(2))
    await harness.turn()
    assert len(harness.proposed) == 2, "and the next one is not held up"


async def test_H1_commands_queued_during_a_handover_are_proposed_when_it_is_aborted() -> None:
    """Payments held during a leadership handover proceed if the handover is cancelled."""
    harness = BatcherHarness()
    harness.accepting = False
    future = harness.batcher.submit(sale(1))
    await harness.turn()
    assert harness.proposed == []
    assert not future.done()
    harness.accepting = True
    harness.batcher.propose_admitted()
    await harness.turn()
    assert len(harness.proposed) == 1


class PacedHarness(BatcherHarness):
    """A batcher on a clock that only the test moves."""

    def __init__(self, monkeypatch, gap_s=0.006, window=2):
        self.now = asyncio.get_running_loop().time()
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: self.now)
        super().__init__(batches_under_way=window, batch_interval_ms=30.0, gap_s=gap_s)
        self.stan = 0

    async def send(self, count):
        for _ in range(count):
            self.stan += 1
            self.batcher.submit(sale(self.stan))
        await self.turn()

    async def wait(self, seconds):
        self.now += seconds
        await self.turn()

    async def commit_after(self, seconds):
        await self.wait(seconds)
        self.commit(len(self.proposed) - 1)

    def sizes(self):
        """Return the number of commands in each proposed batch."""
        return [len(self.keys(position)) for position in range(len(self.proposed))]


@pytest.mark.parametrize("gap_s", [0.0, 0.006])
@pytest.mark.parametrize("callers", [1, 3, 8, 47])
async def test_group_commit_starts_once_all_previous_callers_have_sent_again(
    monkeypatch, callers, gap_s
):
    """A batch is written without further delay once all the usual callers have joined it."""
    harness = PacedHarness(monkeypatch, gap_s)
    await harness.send(callers)
    for _ in range(3):
        await harness.commit_after(0.002)
        for _ in range(callers):
            await harness.send(1)
    assert harness.sizes() == [callers] * 4


@pytest.mark.parametrize(("commit_s", "interval_s"), [(0.002, SPACING * 0.002), (0.02, 0.03)])
def test_batch_interval_follows_the_commit_time_without_pipelining(commit_s, interval_s):
    """With one batch in flight at a time, the wait for more payments tracks commit latency."""
    group_commit = GroupCommit(Limits())
    group_commit.start(1.0, lambda: None)
    group_commit.record_commit(1.0, 1.0 + commit_s, size=10, outstanding=10)
    assert group_commit.max_in_flight == 1
    assert group_commit.due_at(0) == pytest.approx(1.0 + interval_s)


@pytest.mark.parametrize(("gap_s", "expected_s"), [(0.0, MIN_GAP_S), (0.01, 0.01), (5.0, 0.03)])
async def test_next_batch_starts_after_the_pacing_gap_without_waiting_for_a_commit(
    monkeypatch, gap_s, expected_s
):
    """With pipelining, the next batch starts after a short pause, before the last one commits."""
    harness = PacedHarness(monkeypatch, gap_s)
    await harness.send(1)
    await harness.send(2)
    await harness.wait(expected_s - 0.001)
    assert harness.sizes() == [1]
    await harness.wait(0.0011)
    assert harness.sizes() == [1, 2]


async def test_pipelined_batches_are_spread_over_the_commit_time_of_a_slow_link(monkeypatch):
    """On a slow link, concurrent batches are spaced evenly over one commit's duration."""
    harness = PacedHarness(monkeypatch, gap_s=0.0, window=4)
    await harness.send(1)
    await harness.commit_after(0.2)
    await harness.send(1)
    await harness.send(2)
    await harness.wait(0.049)
    assert harness.sizes() == [1, 1]
    await harness.wait(0.0011)
    assert harness.sizes() == [1, 1, 2]


async def test_incomplete_batch_waits_at_most_one_commit_time_for_more_commands(monkeypatch):
    """A batch waits for expected payments no longer than one commit takes."""
    harness = PacedHarness(monkeypatch, gap_s=0.0)
    await harness.send(10)
    await harness.commit_after(0.005)
    await harness.send(2)
    await harness.wait(0.004)
    assert harness.sizes() == [10]
    await harness.wait(0.0011)
    assert harness.sizes() == [10, 2]


async def test_single_caller_is_no_longer_delayed_after_a_burst_ends(monkeypatch):
    """After a burst, the batcher stops making a lone payment wait for others."""
    harness = PacedHarness(monkeypatch)
    await harness.send(10)
    for _ in range(HISTORY):
        await harness.commit_after(0.002)
        await harness.wait(0.03)
        await harness.send(1)
    await harness.commit_after(0.002)
    await harness.send(1)
    assert harness.sizes() == [10] + [1] * (HISTORY + 1)


async def test_a_full_batch_does_not_wait_for_the_previous_commit(monkeypatch):
    harness = PacedHarness(monkeypatch)
    for count in (1, 63, 1):
        await harness.send(count)
    assert harness.sizes() == [1, 64]


async def test_full_pipeline_queues_commands_and_reports_a_backlog(monkeypatch):
    """At the limit of batches in flight, payments queue and the node reports a backlog."""
    harness = PacedHarness(monkeypatch)
    await harness.send(1)
    await harness.send(2)
    assert harness.sizes() == [1]
    await harness.wait(0.007)
    await harness.send(3)
    assert (harness.sizes(), harness.batcher.is_backlogged()) == ([1, 2], False)
    await harness.wait(BACKLOG_S + 0.001)
    assert harness.batcher.is_backlogged()
    harness.commit(0)
    await harness.turn()
    assert (harness.sizes(), harness.batcher.is_backlogged()) == ([1, 2, 3], False)


async def test_cancelled_command_is_not_proposed() -> None:
    """A payment that is cancelled while queued is left out of the batch sent for replication."""
    harness = BatcherHarness()
    gone, stays = harness.batcher.submit(sale(1)), harness.batcher.submit(sale(2))
    gone.cancel()
    await harness.turn()
    assert harness.keys(0) == [sale(2).key]
    assert not stays.done()


async def test_submit_raises_overloaded_when_the_queue_is_full() -> None:
    harness = BatcherHarness(waiting_commands=2)
    harness.accepting = False
    harness.batcher.submit(sale(1))
    harness.batcher.submit(sale(2))
    with pytest.raises(Overloaded):
        harness.batcher.submit(sale(3))


async def test_ledger_read_error_fails_its_command_but_not_later_ones() -> None:
    harness = BatcherHarness()
    harness.broken = OSError("disk")
    future = harness.batcher.submit(sale(1))
    await harness.turn()
    with pytest.raises(StorageDown, match="disk"):
        future.result()
    harness.broken = None
    harness.batcher.submit(sale(1))
    await harness.turn()
    assert len(harness.proposed) == 1


@pytest.mark.parametrize(("window", "entries"), [(4, 7), (8, 7), (16, 15)])
async def test_N3_log_padding_covers_at_least_the_default_pipeline_depth(window, entries):
    """A new leader writes enough empty entries to cover its predecessor's batches in flight."""
    harness = BatcherHarness(batches_under_way=window)
    harness.batcher.pad_log()
    harness.batcher.submit(sale(1))
    await harness.turn()
    assert [bool(payload) for _, payload in harness.proposed] == [False] * entries + [True]
