"""The terminal journal: STAN allocation, durability and crash recovery."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

from kessai_client.exceptions import JournalError
from kessai_client.journal import TerminalJournal
from loadtest.client import history_file
from loadtest.client.history import Result, ResultRecord
from loadtest.client.request import Request, Type

SALE = Request("M1", "T1", 20261123, service=1, type=Type.SALE, amount_minor=500, memo='更{"kind":')


@pytest.fixture
def journal(tmp_path):
    return TerminalJournal(tmp_path / "terminals" / "T1.ndjson")


def finish(journal, intent, result):
    """Journal `result` as the outcome of the call `intent`."""
    journal.record(ResultRecord(intent.ask, intent.key, result, 0, 0, 0, 1, "a1"))


def stans_on_disk(journal):
    return [intent.request.stan for intent in history_file.read([journal.path]).intents]


@pytest.mark.parametrize("shared", [True, False])
def test_concurrent_writers_never_share_a_stan(journal, shared):
    """Threads that write one terminal journal always get distinct trace numbers (STANs)."""
    start = threading.Barrier(8)

    def allocate(_):
        start.wait()
        return (journal if shared else TerminalJournal(journal.path)).begin_new(SALE).request.stan

    with ThreadPoolExecutor(8) as pool:
        stans = sorted(pool.map(allocate, range(40)))
    assert stans == stans_on_disk(journal) == list(range(1, 41))


def test_journal_fsyncs_a_new_request_before_returning_it(journal, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.fstat(file)))
    journal.begin_new(SALE)
    sizes = {each.st_ino: each.st_size for each in synced}
    assert sizes[journal.path.stat().st_ino] == journal.path.stat().st_size
    assert journal.path.parent.stat().st_ino in sizes


@pytest.mark.parametrize("padding", [0, 9000])
def test_a_crash_at_any_byte_leaves_a_usable_journal(journal, monkeypatch, padding):
    monkeypatch.setattr(os, "fsync", lambda file: None)
    journal.begin_new(SALE)
    journal.begin_new(SALE)
    data = journal.path.read_bytes()
    for size in range(len(data) + 1):
        journal.path.unlink()
        journal.path.write_bytes(data[:size] + bytes(padding))
        TerminalJournal(journal.path).begin_new(SALE)
        assert stans_on_disk(journal) == list(range(1, data[:size].count(b"\n") + 2))


def test_a_short_write_is_an_error_and_leaves_no_partial_line(journal, monkeypatch):
    journal.begin_new(SALE)
    before, write = journal.path.read_bytes(), os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda file, data: write(file, data[:-1]))
        with pytest.raises(JournalError, match="disk full"):
            journal.begin_new(SALE)
    assert journal.path.read_bytes() == before


def test_journal_reads_a_record_appended_directly_after_a_torn_line(journal):
    journal.begin(replace(SALE, stan=7))
    journal.path.write_bytes(b'{"kind":"heard","ask":"T' + journal.path.read_bytes())
    assert TerminalJournal(journal.path).begin_new(SALE).request.stan == 8


def test_damaged_journal_line_raises_an_error_instead_of_being_skipped(journal):
    journal.begin_new(SALE)
    journal.path.write_bytes(journal.path.read_bytes() + b"\xff?\n")
    with pytest.raises(JournalError, match=r"T1\.ndjson:2 is damaged"):
        journal.begin_new(SALE)


def test_journal_ranks_payments_to_reverse_as_settled_then_unknown_then_refused(journal):
    """If several journaled payments share a key, a reversal targets the one that may have paid."""
    refused, unknown, settled = (replace(SALE, stan=7, amount_minor=each) for each in (1, 2, 3))
    finish(journal, journal.begin(refused), Result.REFUSED)
    journal.begin(unknown)
    assert journal.reversible(refused.key) == [unknown, refused]
    finish(journal, journal.begin(settled), Result.OK)
    assert journal.reversible(refused.key) == [settled]


@pytest.fixture
def fill(journal, monkeypatch):
    """Make the journal rotate early, and return a function that journals `count` sales."""
    monkeypatch.setattr(os, "fsync", lambda file: None)
    monkeypatch.setattr("kessai_client.journal.ROTATE_AFTER_LINES", 20)
    monkeypatch.setattr("kessai_client.journal.RECENT_KEYS", 3)
    writers = [journal, TerminalJournal(journal.path)]

    def fill(count):
        for number in range(count):
            finish(journal, writers[number % 2].begin_new(SALE), Result.OK)

    return fill


def test_journal_rotation_bounds_the_file_and_keeps_stans_and_pending_requests(journal, fill):
    """Archiving old journal lines keeps the used trace numbers and the unresolved payments."""
    journal.begin(replace(SALE, stan=204, business_date=20261124))
    unknown = journal.begin(replace(SALE, stan=1)).request
    reversal = journal.begin_reversal(journal.begin_new(SALE).request).request
    fill(200)
    assert journal.path.read_bytes().count(b"\n") < 35
    for archive in journal.path.parent.glob("*.ndjson.[0-9]*"):
        archive.unlink()
    reopened = TerminalJournal(journal.path)
    assert reopened.pending()[1:] == [unknown, reversal]
    assert reopened.begin_new(replace(SALE, business_date=20261124)).request.stan == 205


def test_archived_payments_can_be_found_and_reversed(journal, fill):
    fill(50)
    first = replace(SALE, stan=1)
    assert (journal.reversible(first.key), journal.is_reversed(first.key)) == ([first], False)
    finish(journal, journal.begin_reversal(first), Result.OK)
    fill(50)
    assert (journal.find(first.key), journal.is_reversed(first.key)) == (first, True)


@pytest.mark.parametrize("step", ["hardlink_to", "replace"])
def test_interrupted_journal_rotation_keeps_the_requests_and_next_stan(
    journal, fill, monkeypatch, step
):
    """A failure while archiving the journal loses no request and repeats no trace number."""
    fill(10)
    with monkeypatch.context() as patch:
        patch.setattr(f"pathlib.Path.{step}", lambda *_: os.close(-1))
        with pytest.raises(JournalError):
            journal.begin_new(SALE)
    assert TerminalJournal(journal.path).begin_new(SALE).request.stan == 11
    assert journal.find(replace(SALE, stan=1).key)


def test_a_journal_deleted_while_in_use_does_not_restart_its_stans(journal, fill):
    """A deleted journal raises an error, because trace numbers must not start again from 1."""
    fill(1)
    journal.path.unlink()
    with pytest.raises(JournalError, match="deleted"):
        journal.begin_new(SALE)


def test_retried_reversal_reuses_its_key_until_it_is_declined(journal):
    payment = journal.begin_new(SALE).request
    first, second = journal.begin_reversal(payment), journal.begin_reversal(payment)
    assert first.key == second.key
    finish(journal, second, Result.DECLINED)
    assert journal.begin_reversal(payment).key != first.key


def drop_last_line(lines):
    return lines[:-1]


def drop_middle_line(lines):
    return lines[:1] + lines[2:]


def drop_first_line(lines):
    return lines[1:]


def regrow_to_same_length(lines):
    return [*lines[:-1], lines[-1].replace(b'"ask":"T1/', b'"ask":"T2/')]


def regrow_to_greater_length(lines):
    return lines[:1] * 10


@pytest.mark.parametrize(
    "change",
    [
        drop_last_line,
        drop_middle_line,
        drop_first_line,
        regrow_to_same_length,
        regrow_to_greater_length,
    ],
)
def test_journal_changed_while_in_use_raises_until_the_file_is_restored(journal, change):
    for _ in range(3):
        journal.begin_new(SALE)
    current = journal.path.read_bytes()
    changed = b"".join(change(current.splitlines(keepends=True)))
    journal.path.write_bytes(changed)
    for operation in (lambda: journal.begin_new(SALE), journal.pending):
        with pytest.raises(JournalError, match="replaced while in use"):
            operation()
    assert journal.path.read_bytes() == changed
    journal.path.write_bytes(current)
    assert journal.begin_new(SALE).request.stan == 4


def test_journal_overwritten_with_an_old_archive_is_reported_as_replaced(journal, fill):
    fill(31)
    journal.path.write_bytes(journal.path.with_suffix(".ndjson.2").read_bytes())
    with pytest.raises(JournalError, match="replaced"):
        journal.begin_new(SALE)


def test_rotated_journal_that_lacks_used_stans_is_refused(journal, fill, tmp_path):
    """A replacement journal file that would reissue used trace numbers (STANs) is refused."""
    fill(11)
    other = TerminalJournal(tmp_path / "other.ndjson")
    other.begin(replace(SALE, stan=500))
    other.path.write_bytes(journal.path.read_bytes())
    with pytest.raises(JournalError, match="replaced"):
        other.begin_new(SALE)


HOLD = replace(SALE, stan=1, type=Type.AUTHORISE)


def follow_up(kind):
    return replace(SALE, type=kind, original_key=HOLD.key)


@pytest.mark.parametrize(
    ("pending", "refused", "expected"),
    [
        (HOLD, Type.CAPTURE, True),
        (HOLD, Type.REVERSAL, False),
        (follow_up(Type.CAPTURE), Type.REFUND, True),
        (follow_up(Type.ADVICE), Type.VOID, True),
        (follow_up(Type.CAPTURE), Type.CAPTURE, False),
        (follow_up(Type.REFUND), Type.REFUND, False),
        (replace(follow_up(Type.CAPTURE), original_key="other"), Type.REFUND, False),
    ],
)
def test_refused_request_can_still_settle_only_if_its_prerequisite_is_pending(
    journal, pending, refused, expected
):
    """A refused follow-up, such as a refund, may yet settle only if what it needs is pending."""
    journal.begin_new(pending)
    assert journal.may_become_valid(journal.begin_new(follow_up(refused))) is expected


def test_refused_refund_may_become_valid_if_the_capture_settled_during_the_call(journal):
    """A refund's refusal is not final if its capture completed while the refund was in flight."""
    capture, refund = (journal.begin_new(follow_up(each)) for each in (Type.CAPTURE, Type.REFUND))
    finish(journal, capture, Result.OK)
    assert journal.may_become_valid(refund)
    assert not journal.may_become_valid(journal.begin(refund.request))


@pytest.mark.parametrize(("stored", "nonce"), [("", 0), (',"nonce":7', 7)])
def test_stored_request_is_read_with_and_without_a_nonce(journal, stored, nonce):
    journal.path.parent.mkdir()
    journal.path.write_text(
        '{"kind":"intent","ask":"T1/1","key":"T1.20261123.000001.0200","intended_ms":1.0,'
        '"written_ms":1.0,"request":{"merchant":"M1","terminal":"T1","business_date":20261123,'
        '"stan":1,"service":1,"type":3,"amount_minor":500' + stored + "}}\n"
    )
    assert journal.pending() == [replace(SALE, stan=1, memo="", nonce=nonce)]
