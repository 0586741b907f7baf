"""Charges are read until the list can be trusted. Time is simulated."""

from collections import Counter
from types import SimpleNamespace

import msgspec
import pytest

from deploy.inputs.values import InputError
from kessai import Outcome, Reply
from kessai_client.records import SentCall
from loadtest.checkers import run_checkers
from loadtest.client.history import Mark, Result
from loadtest.client.history_file import Recorder, scan
from loadtest.evidence import bundle
from loadtest.evidence.charges import CHARGES, LISTING, SYSTEM, Kind, Listing, SystemFile
from loadtest.evidence.events import EventLog, Healed, Injected
from loadtest.evidence.situations import UNANSWERED_REPEAT
from loadtest.load.plan import SystemPlan
from loadtest.own_system.books import jobs, listing
from loadtest.own_system.books import system as own_system
from loadtest.own_system.books.system import OwnSystem
from loadtest.own_system.sending.loader import UserCodeFailed
from loadtest.own_system.sending.terminals import WORKERS_TRIAL_NAME
from loadtest.runs.seal import write_json
from tests.loadtest.own_system.shop import (
    PREFIX,
    approved,
    history_lines,
    id_of,
    plan_in,
)

ALL = [(id_of(number), 100) for number in range(20)]
FILE = SystemFile(
    name="shop",
    path="shop.py",
    sha256="",
    on_unknown="retry",
    timeout_s=1,
    settle_s=1,
    recover_s=60,
    can_list=True,
)
FAULT = Injected(0, "command", ("down",), at_ms=100.0)


class ScriptedSystem:
    """Answers `charges` with `rows(seconds, prefix)`."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.now_s = 0.0
        self.log = EventLog(clock=lambda: 1000 * self.now_s)
        self.system = OwnSystem(FILE, {}, FILE.settle_s)
        clock = SimpleNamespace(sleep=self._sleep, monotonic=lambda: self.now_s)
        monkeypatch.setattr(listing, "time", clock)
        monkeypatch.setattr(own_system, "time", clock)
        monkeypatch.setattr(listing, "now_ms", lambda: 1000 * self.now_s)
        monkeypatch.setattr(jobs, "run", self._run)
        write_json(folder / SYSTEM, FILE)
        self.trials = []
        self.repeats = []
        self.answer = lambda at_s, id_: Outcome.APPROVED
        self.write_history([Result.OK] * len(ALL))

    def write_history(self, results, more=()):
        path = self.folder / "history-load.ndjson"
        path.unlink(missing_ok=True)
        with Recorder(path) as recorder:
            for line in (*history_lines(results), *more):
                recorder.write(line)

    def _sleep(self, seconds):
        self.now_s += seconds

    def _run(self, job, within_s):
        if isinstance(job, jobs.Trial):
            self.trials.append((f"{job.prefix}1", 1234))
            return jobs.Answer(FILE, {}, {f"{job.prefix}1": 1234})
        if isinstance(job, jobs.SendAgain):
            ids = [repeat.payment.id for repeat in job.repeats]
            self.repeats += ((self.now_s, id_) for id_ in ids)
            return jobs.Answer(
                FILE, {}, replies={e: Reply(self.answer(self.now_s, e)) for e in ids}
            )
        listed = self.rows(self.now_s, job.prefix)
        rows = [row for row in listed if row[0].startswith(job.prefix)]
        with open(job.out, "wb") as out:
            out.write(msgspec.json.Encoder().encode_lines(rows))
        others = Counter(id_ for id_, _ in listed if not id_.startswith(job.prefix))
        ignored = len(listed) - len(rows)
        return jobs.Answer(FILE, {}, rows=len(listed), ignored=ignored, strangers=others)

    def save(self, rows):
        """Return the listing and, if there is one, the list."""
        self.rows = rows
        plan = msgspec.structs.replace(plan_in(self.folder), system=SystemPlan(FILE, ""))
        listing.save_charges(self.system, plan, self.log, repeats=True)
        path = self.folder / CHARGES
        bookings = sorted(bundle.read_bookings(path)) if path.exists() else None
        return bundle.read_json(self.folder / LISTING, Listing), bookings

    def list_rulings(self):
        findings = run_checkers(bundle.scan(self.folder, scan(self.folder)))
        return {each.checker: (each.verdict, each.affected) for each in findings}

    def try_out(self, rows):
        self.rows = rows
        self.system.try_out(lambda text: None, lists=True)


@pytest.fixture
def scripted(tmp_path, monkeypatch):
    return ScriptedSystem(tmp_path, monkeypatch)


def test_right_list_is_read_twice_in_any_order(scripted):
    found = scripted.save(lambda at_s, _: ALL if at_s < 2 else ALL[::-1])
    listed = Listing(bookings=20, lists=2, after_s=2.0, kinds=(Kind.SALE,), lag_s=0.8)
    assert found == (listed, sorted(ALL))


def test_time_of_the_list_counts_from_the_repair(scripted):
    scripted.log.add(Healed(0, "down"))
    scripted.now_s = 5
    found, _ = scripted.save(lambda *_: ALL)
    assert (found.after_s, found.since) == (7.0, "repair")


@pytest.mark.parametrize(
    "rows",
    [
        lambda at_s, _: ALL[: int(at_s)],
        lambda at_s, _: ALL[: 10 if at_s < 8 else 20],
        lambda at_s, _: ALL[: 5 * int(at_s / 6)],
        lambda at_s, _: ALL + ALL[:1] * (at_s < 6),
    ],
    ids=["gradually", "in one batch", "in several batches", "by removing a duplicate"],
)
def test_system_that_catches_up_is_waited_for(scripted, rows):
    assert scripted.save(rows)[1] == sorted(ALL)


def test_duplicate_that_arrives_between_two_lists_is_seen(scripted):
    assert len(scripted.save(lambda at_s, _: ALL + ALL[:1] * (at_s > 1))[1]) == 21


def test_real_loss_is_listed_after_recover_s(scripted):
    found, bookings = scripted.save(lambda _, p: [e for e in ALL[3:] if e[0].startswith(p)])
    assert (found.problem, found.after_s, bookings) == ("", 60.0, sorted(ALL[3:]))


@pytest.mark.parametrize("late_s", [13, 30, 59])
def test_late_booking_is_awaited_until_it_arrives(scripted, late_s):
    found, bookings = scripted.save(lambda at_s, _: ALL if at_s >= late_s else ALL[3:])
    assert (bookings, found.after_s, found.lag_s) == (sorted(ALL), late_s + 1, late_s)
    assert any("for the bookings of 3 payments" in str(each) for each in scripted.log.events)


def test_late_reversal_is_awaited(scripted):
    scripted.system.file = msgspec.structs.replace(FILE, on_unknown="reverse")
    scripted.write_history([Result.OK] * len(ALL) + [Result.REVERSED])
    sold, reversal = (id_of(20), 100), (id_of(20), -100)
    assert reversal in scripted.save(lambda at_s, _: [*ALL, sold] + [reversal] * (at_s > 40))[1]


def test_duplicate_is_reported_without_waiting_for_recover_s(scripted):
    assert scripted.save(lambda *_: ALL + ALL[:1])[0].after_s == 12


@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.parametrize("lag_s", [0, 6, 25, 55])
def test_charge_of_a_repeat_is_seen_if_it_lags_as_the_load_did(scripted, lag_s, lost):
    def rows(at_s, prefix):
        again = [(id_, 100) for sent_s, id_ in scripted.repeats if at_s >= sent_s + lag_s]
        return [row for row in ALL[lost:] + again if at_s >= lag_s and row[0].startswith(prefix)]

    scripted.log.add(FAULT)
    scripted.save(rows)
    assert scripted.list_rulings()["extra_charge"] == ("fail", 20 - lost)


@pytest.mark.parametrize(
    ("outcome", "until_s", "expected"),
    [
        (Outcome.DECLINED, 999, ("fail", 1)),
        (Outcome.UNKNOWN, 999, ("unknown", 0)),
        (Outcome.UNKNOWN, 55, None),
        (Outcome.APPROVED, 999, None),
    ],
)
def test_repeat_must_be_approved_within_recover_s(scripted, outcome, until_s, expected):
    scripted.answer = lambda at_s, id_: (
        outcome if id_ == id_of(3) and at_s < until_s else Outcome.APPROVED
    )
    scripted.log.add(FAULT)
    found, _ = scripted.save(lambda *_: ALL)
    assert scripted.list_rulings().get("declined_repeat") == expected
    assert found.confirmed == (19 if expected else 20)


@pytest.mark.parametrize(
    ("under_load", "afterwards", "expected"),
    [
        ("declined", Outcome.APPROVED, ("fail", 1)),
        ("Conflict", Outcome.DECLINED, ("fail", 1)),
        ("Conflict", Outcome.UNKNOWN, ("unknown", 0)),
        ("Conflict", Outcome.APPROVED, None),
        ("approved", Outcome.DECLINED, None),
    ],
)
def test_load_tests_repeat_has_the_same_rule(scripted, under_load, afterwards, expected):
    intent, result = approved(3, resent=1, calls=(SentCall("pay", True, 0, 1, under_load),))
    code = UNANSWERED_REPEAT if under_load == "Conflict" else ""
    repeat = (
        msgspec.structs.replace(intent, ask="T/again", again=True),
        msgspec.structs.replace(result, ask="T/again", code=code),
    )
    scripted.write_history([Result.OK] * len(ALL), repeat)
    scripted.answer = lambda *_: afterwards
    scripted.save(lambda *_: ALL)
    assert scripted.list_rulings().get("declined_repeat") == expected


def test_list_that_never_settles_is_unknown(scripted):
    found, bookings = scripted.save(lambda at_s, _: ALL + ALL[:1] * int(at_s))
    assert "still changing" in found.problem
    assert bookings is None


@pytest.mark.parametrize("page", [slice(10), slice(-10, None)])
def test_list_that_is_cut_at_one_page_is_unknown_and_no_loss(scripted, page):
    found, bookings = scripted.save(lambda _, p: [e for e in ALL if e[0].startswith(p)][page])
    assert "one page" in found.problem
    assert bookings is None


def fail_until(until_s):
    def rows(at_s, prefix):
        if at_s < until_s:
            raise UserCodeFailed("charges raised OSError")
        return ALL

    return rows


def test_list_is_read_again_after_an_exception(scripted):
    assert scripted.save(fail_until(3))[1] == sorted(ALL)


def test_list_that_keeps_failing_is_unknown(scripted):
    assert scripted.save(fail_until(99)) == (Listing(problem="charges raised OSError"), None)


def test_file_without_charges_has_no_list(scripted):
    scripted.system.file = msgspec.structs.replace(FILE, can_list=False)
    assert "no method charges" in scripted.save(lambda *_: ALL)[0].problem


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        (lambda *_: [], "lists nothing"),
        (lambda _, p: [(f"{p}1", 123_400)], "lists 123400"),
        (lambda _, p: [(f"{p}1", 1234)] * 2, "lists 2468"),
        (lambda _, p: [(f"{p}1-A", 1234)], "1-A'"),
    ],
)
def test_trial_that_is_listed_wrongly_stops_the_run(scripted, rows, words):
    with pytest.raises(InputError, match=words):
        scripted.try_out(rows)


@pytest.mark.parametrize(("lag_s", "settle_s"), [(0, 1), (4, 4)])
def test_lists_are_as_far_apart_as_the_trial_took_to_appear(scripted, lag_s, settle_s):
    scripted.try_out(lambda at_s, p: [(f"{p}1", 1234)] * (at_s >= lag_s))
    assert scripted.system.settle_s == settle_s


def test_run_whose_ids_would_repeat_is_refused(scripted, tmp_path):
    assert scripted.system.plan(tmp_path, 400_000, None).file == FILE
    with pytest.raises(InputError, match="more terminals"):
        scripted.system.plan(tmp_path, 600_000, None)


@pytest.mark.parametrize("told", [Result.REVERSED, Result.REFUSED])
def test_unanswered_sale_that_is_booked_late_is_listed(scripted, told):
    """The sale waits in a queue of the system, while its terminal reverses it or gives up."""
    scripted.write_history([Result.OK] * len(ALL) + [told])
    late = (id_of(len(ALL)), 100)
    assert late in scripted.save(lambda at_s, _: [*ALL, late] if at_s >= 4 else ALL)[1]


def test_loss_is_counted_if_one_id_cannot_be_asked_for(scripted):
    def rows(at_s, prefix):
        if len(prefix) > len(PREFIX):
            raise InputError("charges returned None")
        return ALL[1:]

    assert scripted.save(rows)[1] == sorted(ALL[1:])


@pytest.mark.parametrize(
    ("later", "unknown"),
    [
        ([], 0),
        ([("ch_2", 777)], 1),
        ([("ch_2", 100), ("ch_3", 100)], 2),
        ([("ch_1", 100)], 1),
        ([("RETRY0010008", 100)], 1),
    ],
    ids=["none", "another amount", "the run's amount", "an earlier name", "shaped like an id"],
)
def test_only_a_row_that_appears_during_the_run_is_an_unknown_charge(scripted, later, unknown):
    scripted.try_out(lambda *_: [("ch_1", 100), *scripted.trials])
    found, _ = scripted.save(lambda *_: [("ch_1", 100), *scripted.trials, *ALL, *later])
    assert found.unknown_charges == unknown
    assert scripted.list_rulings()["extra_charge"] == ("unknown" if unknown else "pass", 0)


def test_earlier_row_whose_case_a_migration_has_folded_is_not_new(scripted):
    scripted.try_out(lambda *_: [("ch_1", 100), *scripted.trials])
    earlier = [("CH_1", 100), *((id_.lower(), amount) for id_, amount in scripted.trials)]
    assert scripted.save(lambda *_: [*earlier, *ALL])[0].unknown_charges == 0


def test_trial_of_a_remote_worker_is_known_by_its_name_and_not_by_its_amount(scripted):
    scripted.write_history([Result.OK] * len(ALL), [Mark(f"{WORKERS_TRIAL_NAME}ch_7", 9.0)])
    scripted.try_out(lambda *_: scripted.trials)
    found, _ = scripted.save(lambda *_: [*scripted.trials, *ALL, ("ch_7", 2345), ("ch_8", 2345)])
    assert found.unknown_charges == 1


def test_search_for_a_lost_payment_takes_no_row_of_the_run_for_an_unknown_charge(scripted):
    scripted.log.add(FAULT)
    scripted.try_out(lambda *_: [("ch_1", 100), *scripted.trials])
    found, _ = scripted.save(lambda *_: [("ch_1", 100), *scripted.trials, *ALL[1:], ("ch_2", 100)])
    assert (found.problem, found.unknown_charges) == ("", 1)


@pytest.mark.parametrize(
    ("page", "is_cut"), [(slice(10), True), (slice(-10, None), True), (slice(10, None), False)]
)
def test_list_that_ignores_its_prefix_is_cut_if_a_new_payment_makes_it_no_longer(
    scripted, page, is_cut
):
    found, _ = scripted.save(lambda *_: (ALL + scripted.trials)[page])
    assert ("one page" in found.problem) == bool(found.problem) == is_cut
