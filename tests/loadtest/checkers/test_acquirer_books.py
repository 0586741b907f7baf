"""The acquirer checker, and the other checkers on a ledger with acquirer payments."""

import dataclasses
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
from msgspec.structs import replace

from kessai_client.wire import encode
from loadtest.checkers import Finding, Verdict, checkers, run_checker, run_checkers
from loadtest.checkers.acquirer_books import Kind, find_discrepancies
from loadtest.client.history import Intent
from loadtest.client.request import Request
from loadtest.evidence.books import AcquirerBooks, BookEntry, responsible_acquirer
from loadtest.evidence.ledger import APPROVED, RESOLVE_TYPE, Evidence, Ledger, Record
from node.api.messages import settle_command
from node.ledger.commands import Service, State, Type
from tests.loadtest.sample_acquirers import generate_acquired_sample, routed
from tests.loadtest.sample_evidence import LEDGER_CHECKERS


@pytest.fixture(scope="module")
def valid(tmp_path_factory: pytest.TempPathFactory) -> Evidence:
    return generate_acquired_sample().evidence(tmp_path_factory.mktemp("acquired"))


def findings(evidence: Evidence) -> dict[str, Finding]:
    return {each.checker: each for each in run_checkers(evidence)}


def finding(checker: str, evidence: Evidence) -> Finding:
    return run_checker(checkers()[checker], evidence)


def entries_of(evidence: Evidence) -> tuple[BookEntry, ...]:
    return evidence.acquirers[0].entries or ()


def with_entries(evidence: Evidence, entries: Iterable[BookEntry]) -> Evidence:
    books = replace(evidence.acquirers[0], entries=tuple(entries))
    return dataclasses.replace(evidence, acquirers=(books,))


def with_ledger(evidence: Evidence, **rows: object) -> Evidence:
    ledgers = tuple(dataclasses.replace(each, **rows) for each in evidence.ledgers)
    return dataclasses.replace(evidence, ledgers=ledgers)


def with_record(evidence: Evidence, old: Record, **changes: object) -> Evidence:
    records = evidence.ledgers[0].records
    changed = tuple(replace(each, **changes) if each == old else each for each in records)
    return with_ledger(evidence, records=changed)


def find_record(evidence: Evidence, condition: Callable[[Record], bool]) -> Record:
    return next(each for each in evidence.ledgers[0].records if each.acquirer and condition(each))


def find_sale(evidence: Evidence) -> tuple[Record, BookEntry]:
    """Return a standing sale's record and its entry in the books."""
    sale = find_record(evidence, lambda it: (it.type, it.state) == (Type.SALE, State.CAPTURED))
    return sale, next(each for each in entries_of(evidence) if each.rrn == sale.rrn)


def problems(evidence: Evidence) -> set[tuple[Kind, str, int]]:
    found = find_discrepancies(evidence)
    assert (finding("acquirer_books", evidence).verdict is Verdict.FAIL) == bool(found)
    return {(each.kind, each.rrn, each.amount_minor) for each in found}


def test_all_checkers_pass_matching_books(valid: Evidence) -> None:
    assert {each.type for each in entries_of(valid)} == {
        *("AUTHORISE", "SALE", "CAPTURE", "REFUND", "VOID", "REVERSAL")
    }
    found = findings(valid)
    assert {name: each.problems for name, each in found.items()} == dict.fromkeys(
        ("acquirer_books", *LEDGER_CHECKERS), ()
    )
    assert {each.verdict for each in found.values()} == {Verdict.PASS}


@pytest.mark.parametrize("kind", ["SALE", "AUTHORISE"])
def test_charge_or_hold_unknown_to_the_ledger_has_no_sale(valid: Evidence, kind: str) -> None:
    extra = BookEntry("LOST", "", kind, 1234, "00", "000001")
    changed = with_entries(valid, [*entries_of(valid), extra])
    assert problems(changed) == {(Kind.CHARGED_WITHOUT_SALE, "LOST", 1234)}


def test_sale_missing_from_the_books_is_reported_for_ledger_and_terminal(valid: Evidence) -> None:
    sale, entry = find_sale(valid)
    changed = with_entries(valid, (each for each in entries_of(valid) if each != entry))
    assert problems(changed) == {
        (Kind.SALE_WITHOUT_CHARGE, sale.rrn, sale.amount_minor),
        (Kind.APPROVED_BUT_NOT_CHARGED, sale.rrn, sale.amount_minor),
    }
    assert {each.key for each in find_discrepancies(changed)} == {sale.key}
    in_its_place = with_record(changed, sale, acquirer="")
    assert problems(in_its_place) == problems(changed)


def test_reversal_that_no_terminal_sent_leaves_a_sale_uncharged(valid: Evidence) -> None:
    sale, entry = find_sale(valid)
    reversal = replace(entry, type="REVERSAL", original_rrn=sale.rrn)
    found = problems(with_entries(valid, [*entries_of(valid), reversal]))
    assert {kind for kind, _, _ in found} == {
        Kind.SALE_WITHOUT_CHARGE,
        Kind.APPROVED_BUT_NOT_CHARGED,
    }


def test_second_approval_is_charged_twice(valid: Evidence) -> None:
    sale, entry = find_sale(valid)
    changed = with_entries(valid, [*entries_of(valid), replace(entry, approval_code="999999")])
    assert problems(changed) == {(Kind.CHARGED_TWICE, sale.rrn, sale.amount_minor)}


def test_charge_after_its_reversal_is_reported_until_reversed_again(valid: Evidence) -> None:
    given_up = find_record(valid, lambda it: it.response_code == "68")
    late = BookEntry(given_up.rrn, "", "SALE", 500, "00", "999999")
    assert problems(with_entries(valid, [*entries_of(valid), late])) == {
        (Kind.CHARGED_AFTER_REVERSAL, given_up.rrn, 500),
        (Kind.DECLINED_BUT_CHARGED, given_up.rrn, 500),
    }
    again = replace(late, type="REVERSAL", original_rrn=late.rrn)
    assert not problems(with_entries(valid, [*entries_of(valid), late, again]))


@pytest.mark.parametrize("kind", ["SALE", "AUTHORISE", "CAPTURE", "REFUND"])
def test_difference_of_one_yen_is_reported(valid: Evidence, kind: str) -> None:
    undone = {each.original_rrn for each in entries_of(valid) if each.type in ("VOID", "REVERSAL")}
    entry = next(
        each
        for each in entries_of(valid)
        if (each.type, each.response_code) == (kind, "00") and each.payment_rrn not in undone
    )
    changed = (
        replace(each, amount=each.amount + 1) if each == entry else each
        for each in entries_of(valid)
    )
    assert problems(with_entries(valid, changed)) == {(Kind.AMOUNTS_DIFFER, entry.payment_rrn, 1)}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("kind", ["CAPTURE", "REFUND", "VOID"])
def test_follow_up_that_the_acquirer_refused_is_reported(valid: Evidence, kind: str) -> None:
    entry = next(each for each in entries_of(valid) if each.type == kind)
    changed = (
        replace(each, response_code="25") if each == entry else each for each in entries_of(valid)
    )
    assert {rrn for _, rrn, _ in problems(with_entries(valid, changed))} == {entry.original_rrn}


def test_different_approval_code_is_reported(valid: Evidence) -> None:
    sale, _ = find_sale(valid)
    changed = with_record(valid, sale, approval_code="ABCDEF")
    assert problems(changed) == {(Kind.APPROVAL_CODE_DIFFERS, sale.rrn, 0)}


@pytest.mark.soak(ci=True)
def test_pending_payment_fails_only_the_acquirer_checker(tmp_path: Path) -> None:
    sample = generate_acquired_sample()
    sale = next(
        line.request
        for line in sample.history
        if isinstance(line, Intent)
        and (line.request.service, line.request.type) == (Service.CREDIT, Type.SALE)
    )
    request: Request = replace(sale, stan=999_000, card_token="tok-pending")
    receipt = sample.commit(routed(settle_command(encode(request))))
    evidence = sample.evidence(tmp_path)
    assert problems(evidence) == {(Kind.UNDELIVERED, receipt.rrn, request.amount_minor)}
    assert {finding(name, evidence).verdict for name in LEDGER_CHECKERS} == {Verdict.PASS}
    assert finding("double_effect", with_ledger(evidence, outbox=())).verdict is Verdict.FAIL
    one: Ledger = dataclasses.replace(evidence.ledgers[0], outbox=())
    diverged = dataclasses.replace(evidence, ledgers=(one, *evidence.ledgers[1:]))
    assert finding("divergence", diverged).verdict is Verdict.FAIL


def test_checker_does_not_pass_without_books_or_approvals(valid: Evidence) -> None:
    unread = dataclasses.replace(valid, acquirers=(replace(valid.acquirers[0], entries=None),))
    assert findings(unread)["acquirer_books"].verdict is Verdict.UNKNOWN
    assert findings(with_entries(valid, ()))["acquirer_books"].verdict is Verdict.FAIL
    history = dataclasses.replace(valid.history, heard=())
    idle = with_ledger(dataclasses.replace(valid, history=history), records=())
    for entries in ((), [BookEntry("1", "", "SALE", 100, "05")]):
        assert findings(with_entries(idle, entries))["acquirer_books"].verdict is Verdict.UNKNOWN


def test_real_acquirer_is_named_as_not_checked(valid: Evidence) -> None:
    real = AcquirerBooks("bank", ("CREDIT",), ("NONE",), is_simulated=False)
    assert "acquirer_books" not in findings(dataclasses.replace(valid, acquirers=(real,)))
    both = dataclasses.replace(valid, acquirers=(*valid.acquirers, real))
    (note,) = findings(both)["acquirer_books"].notes
    assert "bank" in note


def test_acquirer_for_a_brand_wins_over_one_for_all_brands() -> None:
    both = [AcquirerBooks("jcb", ("CREDIT",), ("jcb",)), AcquirerBooks("rest", ("CREDIT",))]
    for order in (both, both[::-1]):
        assert responsible_acquirer(order, Service.CREDIT, Type.SALE, "JCB") == "jcb"
        assert responsible_acquirer(order, Service.CREDIT, Type.SALE, "VISA") == "rest"
    assert not responsible_acquirer(both, Service.CREDIT, Type.REFUND, "JCB")
    assert not responsible_acquirer(both, Service.E_MONEY, Type.SALE, "JCB")


@pytest.mark.parametrize("shift", [-1, 1])
def test_approval_outside_its_result_entry_is_a_double_effect(valid: Evidence, shift: int) -> None:
    sale, _ = find_sale(valid)
    changed = with_record(valid, sale, index=sale.index + shift)
    assert finding("double_effect", changed).verdict is Verdict.FAIL


def test_result_whose_payment_was_never_logged_is_a_double_effect(valid: Evidence) -> None:
    sale, _ = find_sale(valid)
    entries = tuple(
        replace(entry, commands=tuple(each for each in entry.commands if each.key != sale.key))
        for entry in valid.ledgers[0].entries
    )
    assert finding("double_effect", with_ledger(valid, entries=entries)).verdict is Verdict.FAIL


def test_result_whose_pending_entry_was_pruned_is_accepted(valid: Evidence) -> None:
    sale = find_record(valid, lambda it: (it.type, it.outcome) == (Type.SALE, APPROVED))
    ledger = valid.ledgers[0]
    kept = ledger.entries[sale.index - 1 :]
    assert kept[0].commands[0].type == RESOLVE_TYPE
    pruned = with_ledger(valid, entries=kept, meta=replace(ledger.meta, prune_index=sale.index - 1))
    assert finding("double_effect", pruned).problems == ()
