"""Wrong payments are told with their window, sum, server and command."""

import csv
import random
from dataclasses import replace

import msgspec
import pytest

from deploy.state import PROJECT
from kessai_client.records import Exchange
from loadtest.client.history import Result, ResultRecord, gathered
from loadtest.client.request import Type
from loadtest.evidence import events, losses
from loadtest.evidence.charges import Charges, Checkpoint, Listing
from loadtest.verdicts.loss_text import USUAL_CAUSES, describe_loss, point_to_causes
from loadtest.verdicts.wrong_payments import write_csv
from tests.loadtest.own_system.shop import approved, history_lines, history_of, id_of
from tests.loadtest.own_system.simulated import Simulated

SALES = 1_000  # one is approved every 10 ms


def history(note=lambda number: "db-1"):
    lines = history_lines([Result.OK] * SALES)
    return gathered(
        [
            msgspec.structs.replace(line, exchange=Exchange(note=note(int(line.sent_ms // 10))))
            if isinstance(line, ResultRecord)
            else line
            for line in lines
        ]
    )


def book(without=(), twice=()):
    return [(id_of(n), 100) for n in (*range(SALES), *twice) if n not in without]


def fault(number, from_s, to_s):
    return [
        events.Injected(number, "command", (f"fault-{number}",), at_ms=1000 * from_s),
        events.Healed(number, f"fault-{number}", at_ms=1000 * to_s),
    ]


def explain(bookings, logged=(), **more):
    return losses.explain_run(history(**more), Charges(Listing(), bookings), logged, 0.0)


@pytest.mark.parametrize(
    ("lost", "window"),
    [
        (range(300, 500), "1.0 to 3.0 s after fault-0 began"),
        (range(100, 190), "1.0 to 0.1 s before fault-0 began"),
        (range(150, 300), "from 0.5 s before to 1.0 s after fault-0 began"),
        (range(900, 950), "7.0 to 7.5 s after fault-0 began"),
        (range(0, SALES, 50), "from 2.0 s before to 7.5 s after fault-0 began"),
    ],
)
def test_sentence_has_the_window_the_sum_and_the_server(lost, window):
    (loss,) = explain(book(without=lost), fault(0, 2, 6))
    assert describe_loss(loss).en == (
        f"{len(lost)} approved payments were lost ({100 * len(lost):,} short in total). They "
        f'were approved by "db-1" {window} (it lasted 4.0 s).'
    )
    assert loss.cause is None


def test_duplicates_that_came_after_the_repeats_are_counted_and_not_explained():
    charges = Charges(Listing(repeated={id_of(300): "", id_of(301): ""}), book(twice=(300, 302)))
    (loss,) = losses.explain_run(history(), charges, fault(0, 2, 6), 0.0)
    assert (loss.payments, loss.after_repeat, loss.cause) == (2, 1, None)
    assert "1 of the 2" in describe_loss(loss).en


def test_only_a_commands_losses_point_to_the_manuals_usual_causes():
    page, heading = USUAL_CAUSES.split("#")
    assert f"# {heading.replace('-', ' ')}\n" in (PROJECT / page).read_text().lower()
    assert USUAL_CAUSES in point_to_causes(explain(book(without=[5]), fault(0, 2, 6))).en
    assert point_to_causes(explain(book(without=[5]))) is None


@pytest.mark.parametrize(("every", "named"), [(20, "db-1"), (3, "")])
def test_server_is_named_only_if_nearly_all_share_it(every, named):
    (loss,) = explain(book(without=range(100)), note=lambda n: "db-1" if n % every else "db-2")
    assert loss.note == named


def test_each_fault_and_harm_has_its_own_window():
    bookings = [*book(without={*range(100, 130), *range(700, 720)}, twice=[710, 730]), ("X", 5)]
    found = explain(bookings, fault(0, 1, 2) + fault(1, 7, 8))
    assert [(e.command, e.is_short, e.payments) for e in found] == [
        ("fault-0", True, 30),
        ("fault-0", False, 1),
        ("fault-1", True, 20),
        ("fault-1", False, 1),
    ]
    assert "never sent" in describe_loss(found[1]).en


def test_checkpoint_judges_only_the_payments_that_had_ended():
    logged = fault(0, 1, 2) + fault(1, 8, 9)
    listing = Listing(checkpoints=(Checkpoint(1, until_ms=5000),))
    earlier = book(without={110, 120, *range(500, SALES)})
    charges = Charges(listing, book(without={120, 130}), [earlier])
    wrong = losses.list_wrong(history(), charges, losses.list_commands(logged))
    assert {(each.id, command) for each, command in wrong} == {
        *((id_of(110), 0), (id_of(120), 0)),
        (id_of(130), 1),  # it was there before the second command
    }


def test_nothing_is_explained_if_the_charges_are_right_or_unknown():
    assert explain(book()) == ()
    assert losses.explain_run(history(), Charges(Listing(problem="no list")), (), 0.0) == ()


@pytest.mark.parametrize("seed", range(3))
def test_csv_has_every_wrong_payment_and_keeps_notes_as_text(tmp_path, seed):
    draw = random.Random(seed)
    notes = ["".join(draw.choices('=+-@",; 決済a1<', k=6)) for _ in range(SALES)]
    lost = sorted(draw.sample(range(SALES), 300))
    write_csv(tmp_path, history(notes.__getitem__), Charges(Listing(), book(lost)), ())
    with (tmp_path / losses.WRONG_PAYMENTS).open(encoding="utf-8-sig", newline="") as file:
        rows = list(csv.DictReader(file))
    assert [(row["id"], row["note"].removeprefix("'")) for row in rows] == [
        (id_of(number), notes[number]) for number in lost
    ]
    assert all(row["note"][0] == "'" or row["note"][0].isalpha() for row in rows)
    assert rows[0]["told_at"].startswith("1970-01-01T00:00:00.")


@pytest.mark.parametrize(("until_s", "is_over"), [(3, True), (20, False)])
def test_outage_of_an_operation_must_end_before_the_next_one(until_s, is_over):
    system = Simulated(lambda attempt: 0 <= attempt.at_s < until_s and attempt.shard < 0.2)
    logged = [events.OperationsPlanned(("there", "back")), events.Steady(50, at_ms=2000)]
    for number, (name, at_ms) in enumerate([("there", 6000), ("back", 25_500)]):
        logged += [
            events.Injected(number, events.OPERATION, (name,), lasts=False, at_ms=at_ms),
            events.Operated(number, name, True, at_ms=at_ms + 500),
            events.Observed(events.OPERATION, name, None, at_ms=at_ms + 900),
        ]
    verdict = replace(system, on_unknown="reverse").verdict(60, logged=logged, failed=10_000)
    there, back = verdict.operations
    assert (there.is_outage_over, verdict.ruling) == (is_over, "pass" if is_over else "fail")
    assert there.downtime_ms == pytest.approx(1000 * min(until_s, 19.5), abs=1000)
    assert back.downtime_ms < 1000
    assert there.affected > 10 * back.affected


def count_by_command(last, earlier, until_ms):
    charges = Charges(Listing(checkpoints=(Checkpoint(1, until_ms),)), last, [earlier])
    found = losses.explain_run(history(), charges, fault(0, 0, 1) + fault(1, 14, 15), 0.0)
    return {(loss.command, loss.is_short): loss.payments for loss in found}


def test_payments_that_were_missing_before_the_rollback_are_not_its_loss():
    """Old connections lose payments for 4 s after the first command, 9 s before the second."""
    rows = book(without=range(100, 500))
    assert count_by_command(rows, rows, until_ms=3000) == {("fault-0", True): 400}


def test_rollback_that_doubles_what_the_cutover_left_behind_has_duplicates():
    counts = count_by_command(book(twice=range(50)), book(without=range(50)), until_ms=3000)
    assert counts == {("fault-0", True): 50, ("fault-1", False): 50}


def test_reversed_sale_is_not_called_approved():
    """A migration has kept the reversal's row, and dropped that of the sale."""
    charges = Charges(Listing(), [(id_of(0), -100)])
    (loss,) = losses.explain_run(history_of([Result.REVERSED]), charges, (), 0.0)
    assert "was approved" not in describe_loss(loss).en


def test_capture_during_a_checkpoint_is_no_charge_of_its_authorisation():
    """They share a reference, and the capture was sent after the history had been read."""
    lines = [*approved(0, Type.AUTHORISE), *approved(1, Type.CAPTURE, original=0, at_ms=20_000)]
    listing = Listing(checkpoints=(Checkpoint(1, until_ms=9000),))
    charges = Charges(listing, [(id_of(1), 100)], [[(id_of(0), 100)]])
    assert losses.explain_run(gathered(lines), charges, fault(0, 1, 2), 0.0) == ()
