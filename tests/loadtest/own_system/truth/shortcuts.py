"""Mistakes that the harness could make, each with a case in which it gives a wrong verdict."""

from functools import partial

from msgspec.structs import replace

from loadtest.evidence.charges import Checkpoint
from loadtest.evidence.references import SharedReferences
from loadtest.own_system.books import listing, repeats
from loadtest.own_system.books.system import OwnSystem
from loadtest.own_system.drill import retries
from loadtest.own_system.drill.nemesis import CommandNemesis
from tests.loadtest.own_system.truth.cases import Case, Outage


def _take_silence_for_an_answer(patch):
    for module in ("loadtest.verdicts.situations", "loadtest.own_system.books.repeats"):
        patch.setattr(f"{module}.lacks_answer", lambda *arguments: False)


def _ignore_unknown_references(patch):
    patch.setattr(listing.ChargeReader, "count_unknown_charges", lambda *arguments: 0)


def _take_new_rows_for_another_customers(patch):
    patch.setattr(OwnSystem, "count_new_strangers", lambda *arguments: 0)


def _repeat_the_last_twenty(patch):
    def choose(times_ms, commands_ms):
        return [place for place, at_ms in enumerate(times_ms) if at_ms < commands_ms[0]][-20:]

    patch.setattr(repeats, "_spread", choose)


def _repeat_only_sales(patch):
    def choose(*arguments):
        sales = [each for each in repeats.choose_repeats(*arguments)[0] if each.method == "pay"]
        return sales, len(sales)

    patch.setattr(listing, "choose_repeats", choose)


def _judge_only_the_first_seconds(patch):
    patch.setattr(Checkpoint, "judges", lambda self, each: each.told_ms < self.until_ms - 12_000)


def _end_the_load_before_the_last_check(patch):
    patch.setattr(CommandNemesis, "check_under_load", lambda self: False)


def _space_arrivals_evenly(patch):
    fit = retries.fit_to_rate
    patch.setattr(
        retries,
        "fit_to_rate",
        lambda drill: fit(replace(drill, load=replace(drill.load, constant=True))),
    )


def _claim_every_outage(patch):
    patch.setattr("loadtest.evidence.customers._find_smallest_share", lambda *arguments: 0.0)


def _trust_references(patch):
    patch.setattr(listing, "find_shared_references", lambda *arguments: SharedReferences(0, None))


def _await_no_booking(patch):
    patch.setattr(OwnSystem, "patience_s", 0.0)


def _forget_the_lag(patch):
    patch.setattr(OwnSystem, "note_lag", lambda self, lag_s: None)


def _case(run, flaw="", trait="", **others):
    return partial(Case, run=run, flaws={flaw} - {""}, traits={trait} - {""}, **others)


SHORTCUTS = {
    restore.__name__[1:]: (create_case, restore)
    for restore, create_case in {
        _take_silence_for_an_answer: _case("retries", "has only a lock that expires"),
        _ignore_unknown_references: _case(
            "load", "books a retry under a new reference", "a list of references"
        ),
        _take_new_rows_for_another_customers: _case(
            "load", "doubles bookings under new references", "a list of references"
        ),
        _repeat_the_last_twenty: _case("fault", "replicates keys with a lag"),
        _repeat_only_sales: _case("cutover", "leaves the keys of refunds behind", "refunds"),
        _judge_only_the_first_seconds: _case("rollback", "pays into the old database"),
        _end_the_load_before_the_last_check: _case(
            "cutover", outages=[Outage("cutover", 10.2, 9, 1, "refuses")]
        ),
        _space_arrivals_evenly: _case(
            "retries", "shares a buffer between payments", reply_s=0.0005
        ),
        _claim_every_outage: _case(
            "fault",
            trait="declines",
            policy="give up",
            outages=[Outage("fail", 0, 12, 1 / 16, "refuses")],
        ),
        _await_no_booking: _case("load", trait="redeliveries", delay_s=50),
        _forget_the_lag: _case("cutover", "leaves every key behind", "a backlog", delay_s=50),
        _trust_references: _case(
            "cutover", "reuses references after a move", "a list of references"
        ),
    }.items()
}
