"""The checkers pass correct evidence, and detect each kind of injected error."""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from loadtest.checkers import (
    Checker,
    CheckResult,
    Finding,
    Verdict,
    checkers,
    combine_verdicts,
    run_checker,
    run_checkers,
)
from loadtest.client.request import Call, Dcc, Request, Type
from loadtest.client.services import Service
from loadtest.evidence import bundle
from loadtest.evidence.ledger import Evidence
from tests.loadtest.sample_evidence import (
    LEDGER_CHECKERS,
    NODES,
    alter,
    generate_evidence,
    rewrite,
    submit,
)

Json = dict[str, Any]
Change = Callable[[Json], Json | None]

SALE, VOID, REFUND, REDEEM = 3, 4, 5, 10


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Generate a correct run's request history and ledger exports; return their folder."""
    return generate_evidence(seed=9, terminals=4, actions=200).write(
        tmp_path_factory.mktemp("town")
    )


@pytest.fixture
def folder(generated: Path, tmp_path: Path) -> Path:
    """Return a copy of the generated history and ledger exports that a test may alter."""
    return Path(shutil.copytree(generated, tmp_path / "evidence"))


def findings_by_checker(given: Evidence) -> dict[str, Finding]:
    return {finding.checker: finding for finding in run_checkers(given)}


def finding_of(checker: str, given: Evidence) -> Finding:
    return run_checker(checkers()[checker], given)


def alter_all_ledgers(folder: Path, change: Change) -> Evidence:
    """Apply the same change to every replica's ledger, so that they still agree."""
    for node in NODES:
        rewrite(folder / f"ledger-{node}.ndjson", change)
    return bundle.read(folder)


def change_first(wanted: Callable[[Json], bool], change: Change) -> Change:
    """Return an edit that changes the first matching line, which each ledger export must have."""
    seen: set[int] = set()

    def apply(line: Json) -> Json | None:
        """Apply `change` to a line if it is the first match in its ledger export."""
        if line["kind"] == "meta":
            seen.clear()
        if not seen and wanted(line):
            seen.add(1)
            return change(line)
        if line["kind"] == "end":
            assert seen, "nothing was planted"
        return line

    return apply


def delete_line(line: Json) -> None:
    """Drop a line from an export."""


def to(**values: object) -> Change:
    """Return an edit that sets the given columns of an evidence line."""
    return lambda line: line | values


def plus(column: str, by: int = 1) -> Change:
    """Return an edit that adds `by` to one column of an evidence line."""
    return lambda line: line | {column: line[column] + by}


def copy_first_value(wanted: Callable[[Json], bool], column: str) -> Change:
    """Set this column in every matching line to its value in the first one."""
    had: list[object] = []

    def apply(line: Json) -> Json:
        """Set a matching line's column to the value that the first match had."""
        if not wanted(line):
            return line
        had.append(line[column])
        return line | {column: had[0]}

    return apply


def of_kind(kind: str, **more: object) -> Callable[[Json], bool]:
    """Return a predicate for evidence lines of this kind with the given column values."""
    return lambda line: (
        line["kind"] == kind and all(line[name] == value for name, value in more.items())
    )


def records(type_: int, **more: object) -> Callable[[Json], bool]:
    """Return a predicate for approved ledger records of this transaction type."""
    return of_kind("record", **({"type": type_, "outcome": 1} | more))


def failed_checkers(given: Evidence) -> set[str]:
    return {
        name for name, found in findings_by_checker(given).items() if found.verdict is Verdict.FAIL
    }


def test_correct_request_history_and_ledgers_pass_all_checkers(generated: Path) -> None:
    """Every consistency checker passes a run whose request log and replica ledgers are correct."""
    findings = findings_by_checker(bundle.read(generated))
    assert {name: found.problems for name, found in findings.items()} == dict.fromkeys(
        LEDGER_CHECKERS, ()
    )
    assert all(found.verdict is Verdict.PASS for found in findings.values())
    assert all(found.looked_at > 300 for found in findings.values())
    assert combine_verdicts(findings.values()) is Verdict.PASS


# --- lost_approval --------------------------------------------------------------------------------


def test_sale_missing_from_one_replica_is_a_lost_approval(folder: Path) -> None:
    given = alter(folder, "ledger-a2.ndjson", change_first(records(SALE), lambda line: None))
    found = finding_of("lost_approval", given)
    assert found.verdict is Verdict.FAIL
    assert len(found.problems) == 1
    assert "on a2" in found.problems[0]


def test_sale_missing_from_all_replicas_is_a_lost_approval_without_divergence(folder: Path) -> None:
    """The checkers report an approved sale that no replica has as lost, not as a mismatch."""
    lost = change_first(records(SALE, service=1), lambda line: None)
    found = findings_by_checker(alter_all_ledgers(folder, lost))
    assert found["divergence"].verdict is Verdict.PASS
    assert found["lost_approval"].affected == 1
    assert {words.split(":")[0][-2:] for words in found["lost_approval"].problems} == set(NODES)
    assert found["lost_approval"].notes == ()  # `affected` is the only count of lost payments
    assert found["double_effect"].verdict is Verdict.FAIL  # logged, and no record


def test_sale_kept_only_by_replicas_discarded_in_a_failover_is_reported_as_lost(
    folder: Path,
) -> None:
    """A forced failover discarded the two replicas that still have the sale."""
    one = alter(folder, "ledger-a2.ndjson", change_first(records(SALE), lambda line: None))
    left = tuple(replace(ledger, in_sync=ledger.name == "a2") for ledger in one.ledgers)
    given_up = frozenset(ledger.replica for ledger in left if not ledger.in_sync)
    given = replace(one, ledgers=left, given_up=given_up)
    found = finding_of("lost_approval", given)
    assert (found.verdict, found.affected) == (Verdict.FAIL, 1)
    assert found.affected == 1


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("wanted", "change", "by"),
    [
        (records(1, state=1), to(state=6), "lost_approval"),  # expired on its first day
        (of_kind("record", outcome=2), delete_line, "double_effect lost_approval"),
        (records(SALE, service=1), to(outcome=2), "conservation lost_approval wrong_replay"),
        (records(SALE, service=1), to(amount_minor=1), "conservation lost_approval"),
        (records(SALE, service=1), to(index=999_999), "double_effect lost_approval wrong_replay"),
        (records(SALE, service=1), to(rrn="000000000000"), "lost_approval wrong_replay"),
        (records(SALE, service=1), to(service=2), "conservation lost_approval"),
        (records(SALE, service=1), to(terminal="SOMEBODY"), "lost_approval"),
        (records(SALE), plus("index"), "double_effect lost_approval wrong_replay"),
        (records(SALE), plus("close_number"), "conservation"),
        (records(SALE, service=4), plus("balance_minor", 5), "conservation"),
        (of_kind("balance", service=4), plus("amount_minor"), "conservation"),
        (of_kind("balance", service=5), plus("amount_minor", -1), "conservation"),
        (records(REFUND), to(merchant="SHOP-9"), "conservation"),
        (records(VOID), to(merchant="SHOP-9"), "conservation"),
    ],
)
def test_identical_corruption_on_all_replicas_fails_the_expected_checkers(
    folder: Path, wanted: Callable[[Json], bool], change: Change, by: str
) -> None:
    """The checkers catch wrong data even if every replica has the same wrong data."""
    assert failed_checkers(alter_all_ledgers(folder, change_first(wanted, change))) == set(
        by.split()
    )


def test_lost_approval_checker_ignores_out_of_sync_replicas(folder: Path) -> None:
    alter(folder, "ledger-a3.ndjson", change_first(records(SALE), lambda line: None))
    mark_out_of_sync(folder, "a3")
    assert "lost_approval" not in failed_checkers(bundle.read(folder))


# --- double_effect --------------------------------------------------------------------------------


def test_idempotency_key_with_two_ledger_records_is_reported_as_a_double_effect(
    folder: Path,
) -> None:
    path = folder / "ledger-a1.ndjson"
    twin = next(line for line in path.read_text().splitlines() if '"kind":"record"' in line)
    path.write_text(path.read_text().replace(twin, f"{twin}\n{twin}"))
    found = finding_of("double_effect", alter(folder, "ledger-a1.ndjson", lambda line: line))
    assert found.verdict is Verdict.FAIL
    assert "2 records" in " ".join(found.problems)


def test_reissued_reference_number_of_a_lost_payment_is_a_double_effect(folder: Path) -> None:
    """The checkers fail a run in which two payments got the same reference number."""
    evidence = bundle.read(folder)
    assert finding_of("double_effect", evidence).verdict is Verdict.PASS
    heard = evidence.history.heard
    line = next(each for each in heard if each.reply and each.reply.approval_code)
    lost = msgspec.structs.replace(line, reply=msgspec.structs.replace(line.reply, key="lost"))
    # Only the ledger knows the number's second owner, whose response never arrived.
    others = tuple(each for each in heard if each.key != line.key)
    history = replace(evidence.history, heard=(lost, *others))
    found = finding_of("double_effect", replace(evidence, history=history))
    assert (found.verdict, found.affected) == (Verdict.FAIL, 1)
    assert line.reply.rrn in found.problems[0]


def test_double_effect_checker_reports_a_transaction_that_no_terminal_sent(folder: Path) -> None:
    asked: list[str] = []

    def forget(line: Json) -> Json | None:
        """Drop every history line of the first request that has a key."""
        if line["kind"] == "intent" and line["key"] and not asked:
            asked.append(line["key"])
        return None if line.get("key") in asked else line

    given = alter(folder, "history-0.ndjson", forget)
    found = finding_of("double_effect", given)
    assert [asked[0] in words for words in found.problems] == [True] * 3


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("pruned", [False, True])
def test_two_voids_of_one_sale_are_a_double_effect(folder: Path, pruned: bool) -> None:
    if pruned:
        for node in NODES:
            prune(folder, node, 10_000_000)
    given = alter_all_ledgers(folder, copy_first_value(records(VOID), "original_key"))
    assert {"double_effect", "conservation"} <= failed_checkers(given)


def test_idempotency_key_logged_for_two_different_requests_is_a_double_effect(folder: Path) -> None:
    held: list[Json] = []

    def twice(line: Json) -> Json:
        """Repeat the log's first command in a later entry, with another fingerprint."""
        if line["kind"] == "meta":
            held.clear()
        if line["kind"] == "entry" and line["commands"]:
            if not held:
                held.append(line["commands"][0])
            elif len(held) == 1:
                held.append(held[0])
                other = held[0] | {"fingerprint": "00"}
                return line | {"commands": [*line["commands"], other]}
        return line

    assert "double_effect" in failed_checkers(alter_all_ledgers(folder, twice))


# --- wrong_replay ---------------------------------------------------------------------------------


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "change",
    [
        {"approval_code": "999999"},
        {"rrn": "X"},
        {"settled_at_ms": 1},
        {"outcome": 2},
        {"replayed": False},
    ],
)
def test_replay_checker_fails_if_a_retry_gets_a_different_response(
    folder: Path, change: Json
) -> None:
    changed: list[str] = []

    def lie(line: Json) -> Json:
        """Alter the first replayed response in the history."""
        if not changed and line["kind"] == "heard" and line.get("reply", {}).get("replayed"):
            changed.append(line["key"])
            return line | {"reply": line["reply"] | change}
        return line

    found = finding_of("wrong_replay", alter(folder, "history-0.ndjson", lie))
    assert found.verdict is Verdict.FAIL
    assert all(changed[0] in words for words in found.problems)


# --- stale_read -----------------------------------------------------------------------------------


def find_inquiry(generated: Path) -> tuple[str, Json]:
    """Return the ID of an inquiry that found a payment, and that payment's earlier response."""
    lines = [json.loads(line) for line in (generated / "history-0.ndjson").read_text().splitlines()]
    heard = [line for line in lines if line["kind"] == "heard"]
    told = {line["key"]: line for line in heard if line["result"] in ("ok", "declined")}
    for line in heard:
        reply = line.get("reply")
        if line["result"] == "read" and reply and reply["key"] in told:
            return line["ask"], told[reply["key"]]
    raise AssertionError("nobody inquired")


@pytest.mark.parametrize("before", [True, False])
def test_inquiry_that_misses_an_earlier_acknowledged_payment_is_a_stale_read(
    folder: Path, before: bool
) -> None:
    ask_, told = find_inquiry(folder)

    def forget(line: Json) -> Json:
        """Remove the found payment from the inquiry's response."""
        if line["kind"] == "heard" and line["ask"] == ask_:
            del line["reply"]
            return line if before else line | {"sent_ms": 0.0}
        return line

    found = finding_of("stale_read", alter(folder, "history-0.ndjson", forget))
    assert found.verdict is (Verdict.FAIL if before else Verdict.PASS)
    assert found.affected == before
    assert all(told["key"] in words for words in found.problems)


def test_not_found_error_for_an_acknowledged_payment_is_a_stale_read(folder: Path) -> None:
    lines = [json.loads(line) for line in (folder / "history-0.ndjson").read_text().splitlines()]
    follows = {
        line["ask"]: line["request"]["original_key"]
        for line in lines
        if line["kind"] == "intent" and line["request"].get("original_key")
    }
    changed: list[str] = []

    def refuse(line: Json) -> Json:
        """Turn the response to the first follow-up into a NOT_FOUND refusal."""
        if line["kind"] == "heard" and line["ask"] in follows and not changed:
            changed.append(follows[line["ask"]])
            del line["reply"]
            return line | {"result": "refused", "code": "NOT_FOUND"}
        return line

    found = finding_of("stale_read", alter(folder, "history-0.ndjson", refuse))
    assert found.verdict is Verdict.FAIL
    assert changed[0] in found.problems[0]


# --- conservation ---------------------------------------------------------------------------------


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("kind", ["total", "closing"])
@pytest.mark.parametrize(
    "column",
    [
        "captured_minor",
        *(
            pytest.param(name, marks=pytest.mark.soak)
            for name in ("count", "voided_minor", "refunded_minor")
        ),
    ],
)
def test_conservation_checker_fails_if_a_ledger_total_is_off_by_one(
    folder: Path, kind: str, column: str
) -> None:
    """The checker that balances the books fails if one stored ledger total is off by one."""
    given = alter_all_ledgers(folder, change_first(of_kind(kind), plus(column)))
    assert failed_checkers(given) == {"conservation"}
    assert len(finding_of("conservation", given).problems) == 3


@pytest.mark.parametrize(
    "change",
    [
        {"card_rate": "0.667"},
        pytest.param({"card_currency": "EUR "}, marks=pytest.mark.soak),
        pytest.param({"card_amount_minor": 10**9}, marks=pytest.mark.soak),
    ],
)
def test_dcc_follow_up_outside_the_currency_offer_fails_the_conservation_checker(
    tmp_path: Path, change: Json
) -> None:
    """The checkers fail a refund or capture that departs from the agreed currency conversion."""
    # This seed produces a DCC follow-up.
    folder = generate_evidence(seed=8, terminals=4, actions=200).write(tmp_path)

    def acts(line: Json) -> bool:
        """Whether a ledger line is a follow-up to a DCC payment."""
        return of_kind("record", service=7)(line) and bool(line["original_key"])

    assert failed_checkers(alter_all_ledgers(folder, change_first(acts, to(**change)))) == {
        "conservation"
    }


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("change", "words"),
    [
        (copy_first_value(records(REDEEM, service=6), "card_token"), "redeemed twice"),
        (change_first(records(REFUND), plus("amount_minor", 10_000_000)), "refunded of"),
    ],
)
def test_double_coupon_redemption_or_excess_refund_fails_conservation(
    folder: Path, change: Change, words: str
) -> None:
    """The checker that balances the books reports a coupon used twice or an excessive refund."""
    found = finding_of("conservation", alter_all_ledgers(folder, change))
    assert words in " ".join(found.problems)


# --- divergence -----------------------------------------------------------------------------------


def test_different_hash_at_one_log_index_is_a_divergence(folder: Path) -> None:
    given = alter(
        folder, "ledger-a2.ndjson", change_first(of_kind("entry", index=40), to(hash="00" * 32))
    )
    assert failed_checkers(given) == {"divergence"}
    problems = finding_of("divergence", given).problems
    assert len(problems) == 2
    assert "from index 40 on" in problems[0]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "wanted",
    [of_kind("entry", commands=[]), *map(of_kind, ("record", "balance", "total", "closing"))],
)
def test_export_row_missing_from_one_replica_is_a_divergence(
    folder: Path, wanted: Callable[[Json], bool]
) -> None:
    assert "divergence" in failed_checkers(
        alter(folder, "ledger-a1.ndjson", change_first(wanted, delete_line))
    )


@pytest.mark.parametrize(
    "change", [('"chain_hash": "', '"chain_hash": "0'), ('"problem": ""', '"problem": "bad sum"')]
)
def test_mismatched_or_failed_ledger_audit_is_reported_as_replica_divergence(
    folder: Path, change: tuple[str, str]
) -> None:
    """The replica comparison fails if one replica's ledger self-check fails or disagrees."""
    path = folder / bundle.REPLICAS
    path.write_text(path.read_text().replace(*change, 1))
    assert failed_checkers(bundle.read(folder)) == {"divergence"}


# --- logs that were pruned ------------------------------------------------------------------------


def prune(folder: Path, node: str, upto: int) -> None:
    """Remove the log entries up to `upto` from a node's ledger export, as pruning does."""

    def dropped(line: Json) -> Json | None:
        """Drop a pruned entry's line, or set the prune index in the metadata line."""
        if line["kind"] == "meta":
            return line | {"prune_index": upto}
        return None if line["kind"] == "entry" and line["index"] <= upto else line

    rewrite(folder / f"ledger-{node}.ndjson", dropped)


def test_checkers_pass_pruned_logs_with_a_note_on_the_unchecked_entries(folder: Path) -> None:
    for node, upto in zip(NODES, (300, 200, 250), strict=True):
        prune(folder, node, upto)
    findings = findings_by_checker(bundle.read(folder))
    assert {found.verdict for found in findings.values()} == {Verdict.PASS}
    (note,) = findings["double_effect"].notes
    assert note.startswith("entries 1 to 200 are in no log: ")


@pytest.mark.soak(ci=True)
def test_divergence_in_pruned_entries_is_detected_by_the_final_chain_hash(folder: Path) -> None:
    """The checkers detect differing logs by their hash, even if the entries were pruned."""
    for node in NODES:
        prune(folder, node, 10_000_000)
    given = alter(
        folder, "ledger-a2.ndjson", change_first(of_kind("meta"), to(chain_hash="00" * 32))
    )
    found = finding_of("divergence", given)
    assert found.verdict is Verdict.FAIL
    assert [words for words in found.problems if "a1 and a2 differ at index" in words]


def test_divergence_checker_returns_unknown_if_replica_logs_do_not_overlap(folder: Path) -> None:
    """The replica comparison is inconclusive if the replicas have no log index in common.

    a3's log ends where those of the others begin, and its ledger is of another index.
    """
    for node in ("a1", "a2"):
        prune(folder, node, 400)
    make_lagging(folder, "a3", 400)
    found = finding_of("divergence", bundle.read(folder))
    assert found.verdict is Verdict.UNKNOWN
    assert "nothing in common" in found.problems[0]


# --- replicas that do not count, or were not there ------------------------------------------------


def mark_out_of_sync(folder: Path, node: str, **changes: object) -> None:
    """Remove `node` from the in-sync replicas in the evidence, and apply other `changes`."""
    path = folder / bundle.REPLICAS
    told = json.loads(path.read_text())
    told["counted"].remove(f"{node}/disk-{node}")
    told["audits"] = [audit for audit in told["audits"] if audit["node"] != node]
    path.write_text(json.dumps(told | changes))


def make_lagging(folder: Path, node: str, index: int) -> None:
    """Truncate a replica's ledger export at log index `index`, and drop its ledger rows."""
    name = f"ledger-{node}.ndjson"
    last = next(
        line
        for line in map(json.loads, (folder / name).read_text().splitlines())
        if line["kind"] == "entry" and line["index"] == index
    )

    def cut(line: Json) -> Json | None:
        """Drop ledger rows and entries after `index`, and rewind the metadata line to match."""
        if line["kind"] == "meta":
            return line | {"index": index, "chain_hash": last["hash"]}
        later = line["kind"] == "entry" and line["index"] > index
        return None if later or line["kind"] in ("record", "balance", "total", "closing") else line

    rewrite(folder / name, cut)


def test_divergence_checker_passes_and_notes_a_lagging_out_of_sync_replica(folder: Path) -> None:
    make_lagging(folder, "a3", 100)
    mark_out_of_sync(folder, "a3")
    findings = findings_by_checker(bundle.read(folder))
    assert {found.verdict for found in findings.values()} == {Verdict.PASS}
    assert findings["divergence"].notes == ("a3 is not in sync; it is at index 100",)


def test_lagging_replica_with_a_conflicting_entry_is_a_divergence(folder: Path) -> None:
    make_lagging(folder, "a3", 100)
    mark_out_of_sync(folder, "a3")
    fork = change_first(of_kind("entry", index=40), to(hash="00" * 32))
    assert failed_checkers(alter(folder, "ledger-a3.ndjson", fork)) == {"divergence"}


def test_discarded_replica_is_excluded_from_the_divergence_check(folder: Path) -> None:
    """A replica discarded by a forced failover may have a different log and fail no check."""

    def fork(line: Json) -> Json:
        """Replace a log entry's hash with zeros."""
        return line | {"hash": "00" * 32} if line["kind"] == "entry" else line

    alter(folder, "ledger-a3.ndjson", fork)
    mark_out_of_sync(folder, "a3", given_up=["a3/disk-a3"])
    findings = findings_by_checker(bundle.read(folder))
    assert {found.verdict for found in findings.values()} == {Verdict.PASS}
    assert findings["divergence"].notes == ("a3: discarded by a forced failover, not compared",)


def test_checkers_return_unknown_if_an_in_sync_ledger_is_missing(folder: Path) -> None:
    (folder / "ledger-a3.ndjson").unlink()
    mark_out_of_sync(folder, "a3", counted=[f"{node}/disk-{node}" for node in NODES])
    findings = findings_by_checker(bundle.read(folder))
    assert {found.verdict for found in findings.values()} == {Verdict.UNKNOWN}
    assert findings["lost_approval"].notes == ("in sync, but not examined: a3/disk-a3",)
    everything = alter(folder, "ledger-a1.ndjson", change_first(records(SALE), lambda line: None))
    assert finding_of("lost_approval", everything).verdict is Verdict.FAIL


# --- running the checkers -------------------------------------------------------------------------


def test_checker_that_crashes_or_examines_nothing_returns_unknown(
    generated: Path,
) -> None:
    """A consistency checker that raises or examines no data reports "unknown", not "pass"."""

    def crash(_: Evidence) -> CheckResult:
        raise ZeroDivisionError("oops")

    given = bundle.read(generated)
    found = run_checker(Checker("crash", ("?", "?"), ("", ""), crash), given)
    assert found.verdict is Verdict.UNKNOWN
    assert "ZeroDivisionError: oops" in found.problems[0]
    lazy = Checker("lazy", ("?", "?"), ("", ""), lambda _: CheckResult(0, (), 0))
    assert run_checker(lazy, given).verdict is Verdict.UNKNOWN
    assert combine_verdicts([*run_checkers(given), found]) is Verdict.UNKNOWN
    assert combine_verdicts([found, Finding("b", "?", Verdict.FAIL, 1, ("x",))]) is Verdict.FAIL
    assert combine_verdicts([]) is Verdict.UNKNOWN


def test_ledger_checkers_return_unknown_without_an_in_sync_ledger(folder: Path) -> None:
    for node in NODES:
        mark_out_of_sync(folder, node)
    found = findings_by_checker(bundle.read(folder))
    needing = {*LEDGER_CHECKERS} - {"divergence", "stale_read"}  # what was heard is enough for it
    assert {found[name].verdict for name in needing} == {Verdict.UNKNOWN}


# --- the folder -----------------------------------------------------------------------------------


def test_truncated_or_malformed_ledger_export_is_rejected(folder: Path) -> None:
    path = folder / "ledger-a1.ndjson"
    whole = path.read_text()
    path.write_text(whole.rsplit("\n", 2)[0] + "\n")
    with pytest.raises(bundle.EvidenceError, match="truncated"):
        bundle.read(folder)
    path.write_text(whole.replace('"format":1', '"format":2'))
    with pytest.raises(bundle.EvidenceError, match="format 1"):
        bundle.read(folder)
    path.write_text("what?\n" + whole)
    with pytest.raises(bundle.EvidenceError, match=r"a1\.ndjson:1"):
        bundle.read(folder)


def conservation_after(folder, *requests):
    """Write evidence that includes `requests`, and return the conservation checker's finding."""
    generated = generate_evidence(actions=1)
    for turn, request in enumerate(requests, 1):
        submit(generated, request, turn, again=False)
    assert not generated.refused
    folder.mkdir()
    return finding_of("conservation", bundle.read(generated.write(folder)))


def payment(stan, service, kind, **fields):
    """Build a request for 1,000 minor units with the given STAN, service and type."""
    fields |= {"service": service, "type": kind, "amount_minor": 1000, "card_token": "tok-a"}
    return Request("M42", "T7", 20261123, stan, **fields)


def test_points_awarded_twice_for_one_receipt_fail_conservation(tmp_path, monkeypatch):
    """The checker that balances the books reports loyalty points awarded twice for one sale."""
    sale = payment(1, Service.DCC, Type.SALE, dcc=Dcc(667, "USD", "0.00667"))
    earns = [payment(stan, Service.POINT, Type.EARN, original_key=sale.key) for stan in (2, 3)]
    assert conservation_after(tmp_path / "correct", sale, *earns).verdict is Verdict.PASS
    monkeypatch.setattr("node.ledger.rules.check_receipt", lambda *_: None)
    assert "points for receipt" in conservation_after(tmp_path / "mutant", sale, *earns).problems[0]


def test_conservation_checker_fails_if_closed_totals_hold_another_merchants_sales(
    tmp_path, monkeypatch
):
    """The checkers fail if one merchant's daily close includes another merchant's sale."""
    requests = payment(1, Service.CREDIT, Type.SALE), Request("M43", "T7", 20261123, 2, Call.CLOSE)
    assert conservation_after(tmp_path / "correct", *requests).verdict is Verdict.PASS
    monkeypatch.setattr(
        "node.ledger.working_set.WorkingSet.is_used_by_other_merchant", lambda *_: False
    )
    assert "closed by M43" in conservation_after(tmp_path / "mutant", *requests).problems[0]
