"""`kessai pay` and `kessai inquire` against an in-memory server."""

import datetime
import json
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest

from coordinator.tls.names import CertificateError
from deploy.cli import pay
from kessai_client import discovery, wire
from kessai_client.exceptions import JournalError
from kessai_client.journal import TerminalJournal
from kessai_wire import settlement_pb2 as pb
from loadtest.client import history_file
from loadtest.client.request import JST, Request, Type
from node.api import errors
from node.engine import StorageDown
from node.ledger.admission import Refusal, RefusalKind
from tests.deploy.small import status
from tests.loadtest.fake_api import CliHarness, FakeSettlementApi
from tests.waiting import LIMIT_S


def test_approved_payment_prints_a_receipt_and_is_journaled(cli_harness: CliHarness) -> None:
    done = cli_harness.run("pay", "--amount", "1200", "--last4", "4242")
    assert done.exit_code == 0
    assert "APPROVED\n" in done.output
    assert "¥1,200" in done.output
    told = history_file.read([cli_harness.home / "terminals" / "T0001.ndjson"])
    assert [intent.request.stan for intent in told.intents] == [1]
    assert list(cli_harness.api.ledger) == [told.intents[0].key]


def test_replay_of_its_own_attempt_is_not_shown_as_an_earlier_payment(
    cli_harness: CliHarness,
) -> None:
    cli_harness.api.drop_responses = 1
    done = cli_harness.run("pay")
    assert (done.exit_code, len(cli_harness.api.ledger)) == (0, 1)
    assert "processed once" in done.output
    assert "settled before" not in done.output


def test_each_payment_gets_an_unused_trace_number_unless_one_is_given(
    cli_harness: CliHarness,
) -> None:
    """After 999999, the trace numbers (STANs) still free on that date are used."""

    def pays_anew(date: str, *stan: str) -> bool:
        options = ("--date", date, *(("--stan", *stan) if stan else ()))
        return "the first answer again" not in cli_harness.run("pay", *options).output

    assert pays_anew("20261123")
    assert pays_anew("20261123")
    assert not pays_anew("20261123", "2")
    assert pays_anew("20261123", "999999")
    assert pays_anew("20261123")
    assert pays_anew("20261124", "1")
    assert pays_anew("20261123")
    assert [key[6:21] for key in cli_harness.api.ledger] == [
        "20261123.000001",
        "20261123.000002",
        "20261123.999999",
        "20261123.000003",
        "20261124.000001",
        "20261123.000004",
    ]


@pytest.mark.parametrize(
    ("arguments", "status", "words"),
    [
        (("--card", "tok-NOFUNDS51"), 1, "DECLINED"),
        (("--amount", "-1"), 2, "amount_minor: from 1 to"),
        (("--close",), 0, "daily close"),
        (("--service", "dcc", "--dcc", "670,USD,0.0067"), 0, "670 USD"),
        (("-s", "DCC", "-a", "2,000", "--dcc", "1,340, usd, 0.0067"), 0, "1340 USD"),
        (
            ("-s", "E_MONEY", "-y", "TOP_UP", "--amount", "¥1,080", "--lang=ja"),
            0,
            "チャージ  ¥1,080",
        ),
        (("-s", "Credit", "--amount", "１０８０円", "--deadline", "1m"), 0, "¥1,080"),
        (("--date", "2017/05/29"), 0, "T0001.20170529."),
        (("--date", "201705290300"), 2, "such as 2017-05-29"),
        (("--stan", "-1"), 2, "--stan"),
        (("--amount", "9" * 20), 2, "--amount"),
        (("--deadline", "nan"), 2, "--deadline"),
        (("--terminal", "../T1"), 2, "terminal_id"),
        (("--memo", "更改".encode("cp932").decode(errors="surrogateescape")), 2, "not UTF-8"),
        (("-s", "e-money", "-y", "balance", "--amount", "5"), 2, "0 for BALANCE"),
        (("--close", "--amount", "1000", "--memo", "x"), 2, "combined with --amount, --memo"),
        (("--service", "dcc", "--dcc", "a lot"), 2, "AMOUNT,CURRENCY,RATE"),
        (("--service", "e-money", "--type", "balance", "--lang=ja"), 0, "残高照会"),
    ],
)
def test_each_payment_outcome_has_its_own_exit_code(
    cli_harness: CliHarness, arguments: tuple[str, ...], status: int, words: str
) -> None:
    done = cli_harness.run("pay", *arguments)
    assert done.exit_code == status
    assert words in done.output


def test_payment_timeout_prints_a_slip_with_retry_instructions(cli_harness: CliHarness) -> None:
    """A timed-out `kessai pay` exits with 3 and says how to look up or retry the payment."""
    cli_harness.api.leader = None
    done = cli_harness.run("pay", "--deadline", "0.3")
    assert done.exit_code == 3
    assert "FAULT SLIP" in done.output
    assert "Retry it with the same key" in done.output  # nothing retries after `pay` exits
    assert "kessai inquire T0001." in done.output
    cli_harness.api.leader = 1
    assert cli_harness.run("pay", "--stan", "1").exit_code == 0


def test_reversing_a_timed_out_payment_charges_nothing_and_is_idempotent(
    cli_harness: CliHarness,
) -> None:
    cli_harness.api.leader = None
    told = cli_harness.run("pay", "--amount", "12800", "--deadline", "0.3").output
    (key,) = re.findall("kessai reverse (.*)", told)
    cli_harness.api.leader = 1
    for _ in range(2):
        done = cli_harness.run("reverse", key)
        assert done.exit_code == 0
        assert "NOT CHARGED" in done.output
        assert "reversal  ¥12,800" in done.output
    assert [each.endswith(".0400") for each in cli_harness.api.ledger] == [True]
    (closed,) = re.findall("key (.*)", cli_harness.run("pay", "--close").output)
    for no_payment in (closed, "T0001.20261123.000001.0200"):
        assert "is not a reversible payment in" in cli_harness.run("reverse", no_payment).output


def test_payment_inquiry_output_in_japanese_contains_no_english(cli_harness: CliHarness) -> None:
    key = json.loads(cli_harness.run("pay", "--json").output)["key"]
    found = cli_harness.run("inquire", key, "--lang=ja").output
    absent = cli_harness.run("inquire", "T9.20261123.000001.0200", "--lang=ja").output
    assert "承認、現在は" in found
    assert "元帳にありません" in absent
    assert not re.search("[a-z]{2}", found + absent)


def test_inquire_finds_a_settled_payment_and_reports_an_unknown_key(
    cli_harness: CliHarness,
) -> None:
    paid = json.loads(cli_harness.run("pay", "--json").output)
    found = cli_harness.run("inquire", paid["key"] + " \r")
    assert found.exit_code == 0
    assert "approved, now" in found.output
    assert json.loads(cli_harness.run("inquire", "--json", paid["key"]).output)["reply"]["rrn"]
    absent = cli_harness.run("inquire", "T9.20261123.000001.0200")
    assert absent.exit_code == 1
    assert "is not in the ledger" in absent.output


def test_pay_and_inquire_exit_with_2_when_no_node_is_reachable(tmp_path: Path) -> None:
    with FakeSettlementApi() as gone:
        cli_harness = CliHarness(gone, tmp_path)
    for command in (["pay"], ["inquire", "T0001.20261123.000001.0200"]):
        done = cli_harness.run(*command)
        assert done.exit_code == 2
        assert done.output == "Error: no node of fake is reachable: `kessai up` starts it again\n"


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=datetime.datetime(2026, 11, 23, 23, 59, 55, tzinfo=JST))
    fake = SimpleNamespace(now=lambda zone: clock.now)
    monkeypatch.setattr(
        pay, "datetime", SimpleNamespace(datetime=fake, timedelta=datetime.timedelta)
    )
    return clock


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("follows_advice", [True, False])
def test_payment_retry_after_midnight_uses_the_original_idempotency_key(
    cli_harness, clock, follows_advice
):
    cli_harness.api.drop_responses = 1000
    slip = cli_harness.run("pay", "--deadline", "0.2").output
    (advice,) = re.findall("the same command with (.*)", slip)
    assert advice == "--date 20261123 --stan 1"
    cli_harness.api.drop_responses = 0
    clock.now += datetime.timedelta(seconds=30)
    retry = (advice if follows_advice else "--stan 1").split()
    assert cli_harness.run("pay", *retry).exit_code == 0
    assert cli_harness.run("pay", *retry).exit_code == (0 if follows_advice else 2)
    assert list(cli_harness.api.ledger) == ["T0001.20261123.000001.0200"]


def test_pay_with_the_same_trace_number_on_the_next_day_creates_a_new_payment(cli_harness, clock):
    """A trace number (STAN) identifies a payment only within one business date."""
    for _ in range(2):
        cli_harness.run("pay", "--stan", "1")
        clock.now += datetime.timedelta(days=1)
    assert len(cli_harness.api.ledger) == 2


def time_out(cli_harness):
    cli_harness.api.drop_responses = 1000
    assert cli_harness.run("pay", "--stan", "1", "--deadline", "0.2").exit_code == 3
    cli_harness.api.drop_responses = 0


def test_trace_number_of_a_reversed_payment_starts_a_new_sale_on_the_next_day(cli_harness, clock):
    """Reusing a reversed payment's trace number (STAN) a day later makes a new sale."""
    time_out(cli_harness)
    assert cli_harness.run("reverse", "T0001.20261123.000001.0200").exit_code == 0
    clock.now += datetime.timedelta(days=1)
    assert cli_harness.run("pay", "--stan", "1").exit_code == 0
    assert "T0001.20261124.000001.0200" in cli_harness.api.ledger


@pytest.mark.parametrize(("resolved", "days"), [(True, 1), (False, 3)])
def test_pay_asks_for_a_date_if_a_reused_trace_number_may_be_a_retry_or_a_new_sale(
    cli_harness, clock, resolved, days
):
    """`kessai pay --stan` on a later day needs `--date`, to tell a retry from a new sale."""
    time_out(cli_harness)
    if resolved:
        assert cli_harness.run("pay", "--stan", "1").exit_code == 0
    clock.now += datetime.timedelta(days=days)
    done = cli_harness.run("pay", "--stan", "1")
    assert done.exit_code == 2
    retry, new = re.findall(r"--date (\d+)", done.output)
    assert retry == "20261123"
    assert cli_harness.run("pay", "--stan", "1", "--date", new).exit_code == 0
    assert f"T0001.{20261123 + days}.000001.0200" in cli_harness.api.ledger


def test_an_interrupted_payment_is_unknown_and_says_how_to_retry(cli_harness, clock, monkeypatch):
    def interrupt(*args, **kwargs):
        raise KeyboardInterrupt

    monkeypatch.setattr(discovery, "run_call", interrupt)
    done = cli_harness.run("pay")
    assert done.exit_code == 3
    assert "--date 20261123 --stan 1" in done.output


def test_an_interrupted_reversal_is_unknown_and_not_declined(cli_harness, clock, monkeypatch):
    def interrupt(*args, **kwargs):
        raise KeyboardInterrupt

    assert cli_harness.run("pay").exit_code == 0
    monkeypatch.setattr(discovery, "run_call", interrupt)
    done = cli_harness.run("reverse", "T0001.20261123.000001.0200")
    assert done.exit_code == 3
    assert "Repeat: kessai reverse" in done.output


def test_reverse_command_skips_a_rejected_request_with_the_same_idempotency_key(cli_harness, clock):
    """`kessai reverse` undoes the approved payment, not a rejected one with the same key."""
    rejected = Request(
        "SHOP-0001", "T0001", 20261123, 7, service=1, type=Type.SALE, amount_minor=-1
    )
    TerminalJournal(cli_harness.home / "terminals" / "T0001.ndjson").begin(rejected)
    assert cli_harness.run("pay", "--stan", "7", "--amount", "1200").exit_code == 0
    assert cli_harness.run("pay", "--stan", "7", "--amount", "1300").exit_code == 2
    done = cli_harness.run("reverse", f"{rejected.key}\r")
    assert done.exit_code == 0
    assert "¥1,200" in done.output


@pytest.mark.parametrize("number", ["4111111111111111", "４１１１ー１１１１ー１１１１ー１１１１"])
def test_payment_commands_reject_a_card_number_without_storing_or_printing_it(cli_harness, number):
    options = ("card", "memo", "brand", "last4", "original", "merchant", "terminal", "dcc")
    inquiry = ("inquire", "T1.20261123.000001.0200", "--merchant")
    for command in (
        *(("pay", f"--{each}") for each in options),
        ("inquire",),
        ("reverse",),
        inquiry,
    ):
        done = cli_harness.run(*command, number)
        assert done.exit_code == 2, command
        assert not re.search("1111|１１１１", done.output)
    assert not (cli_harness.home / "terminals").exists()
    assert not cli_harness.api.received


@pytest.mark.parametrize(("options", "service"), [((), 0), (("-s", "e-money"), pb.SERVICE_E_MONEY)])
def test_daily_close_request_names_the_given_payment_service_or_all_services(
    cli_harness, options, service
):
    """`kessai pay --close` requests end-of-day closing for the chosen payment method, or all."""
    cli_harness.run("pay", "--close", *options)
    (sent,) = cli_harness.api.contents.values()
    assert pb.CloseRequest.FromString(sent).service == service


def test_loyalty_points_request_for_a_payment_gets_its_own_idempotency_key(cli_harness, clock):
    receipt = json.loads(cli_harness.run("pay", "--json").output)["key"]
    assert cli_harness.run("pay", "-s", "point", "-y", "earn", "--original", receipt).exit_code == 0
    sent = cli_harness.api.contents["T0001.20261123.000002.0200"]
    assert pb.SettleRequest.FromString(sent).original_key == receipt


def test_pay_json_output_has_enum_names_beside_their_numbers(cli_harness):
    reply = json.loads(cli_harness.run("pay", "--json").output)["reply"]
    assert (reply["outcome"], reply["outcome_name"]) == (1, "APPROVED")
    assert (reply["state"], reply["state_name"]) == (2, "CAPTURED")
    refused = json.loads(cli_harness.run("pay", "--json", "--amount", "0").output)
    assert (refused["result"], refused["code"]) == ("refused", "INVALID_ARGUMENT")


def test_payment_is_not_sent_if_the_journal_cannot_be_written(cli_harness):
    (cli_harness.home / "terminals" / "T0001.ndjson").mkdir(parents=True)
    done = cli_harness.run("pay")
    assert (done.exit_code, cli_harness.api.received) == (2, [])
    assert "T0001.ndjson: Is a directory" in done.output


def test_approved_payment_is_shown_even_if_the_terminal_journal_write_fails(
    cli_harness, monkeypatch
):
    def fail(journal, line):
        raise JournalError("disk full")

    monkeypatch.setattr(TerminalJournal, "record", fail)
    done = cli_harness.run("pay")
    assert done.exit_code == 0
    assert "not journaled: disk full" in done.output


def test_retried_refund_stays_unknown_if_refused_while_its_capture_is_pending(
    cli_harness: CliHarness,
) -> None:
    """`kessai pay` does not call a retried refund refused while its capture may still settle."""
    hold = "T0001.20261123.000001.0100"
    journal = TerminalJournal(cli_harness.home / "terminals" / "T0001.ndjson")
    journal.begin(Request("SHOP-0001", "T0001", 20261123, 2, type=Type.CAPTURE, original_key=hold))
    failures = [ConnectionResetError()]

    def settle(*_):
        wrong_state = Refusal(RefusalKind.WRONG_STATE, "original_key", "the original is AUTHORISED")
        raise (
            failures.pop()
            if failures
            else errors.Refused(errors.rejection_for_refusal(wrong_state))
        )

    cli_harness.api.settle = settle
    refund = ("pay", "--type", "refund", "--original", hold, "--date", "20261123", "--stan")
    assert [cli_harness.run(*refund, stan).exit_code for stan in "334"] == [3, 3, 2]
    assert [each.stan for each in journal.pending()] == [2, 3]


def reject_with(cli_harness, rejection):
    def settle(*_):
        raise errors.Refused(rejection)

    cli_harness.api.settle = settle


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        (RefusalKind.NOT_CONTRACTED, "57"),
        (RefusalKind.WRONG_MERCHANT, "58"),
        (RefusalKind.SERVICE_RESTRICTED, "91"),
    ],
)
def test_refused_payment_shows_its_response_code_and_reason(cli_harness, kind, code):
    reject_with(cli_harness, errors.rejection_for_refusal(Refusal(kind, "", "not now")))
    assert f"response {code} {kind.name}" in cli_harness.run("pay").output
    refused = json.loads(cli_harness.run("pay", "--json").output)
    assert (refused["response_code"], refused["reason"]) == (code, kind.name)


@pytest.mark.parametrize("is_operator", [True, False])
def test_fault_slip_shows_why_the_nodes_refused(cli_harness, monkeypatch, is_operator):
    """When `kessai pay` gives up, it prints the error a node returned on an earlier attempt.

    The last attempt reaches no node, which must not hide the earlier refusal.
    """
    reject_with(
        cli_harness, errors.rejection_for_engine_error(StorageDown("the database is unavailable"))
    )

    def refused_then_unreachable(call, lines, within_ms):
        send = call.begin()
        call.on_attempt(lines.send(call, replace(send, timeout_ms=LIMIT_S * 1000), LIMIT_S * 1000))
        call.on_attempt(wire.decode_status(grpc.StatusCode.UNAVAILABLE, "no connection", b""))
        call.give_up()

    statuses = {"a1": status("a1", "writer", reason="no synchronous standby"), "a2": None}
    poll = Mock(
        side_effect=None if is_operator else CertificateError("none"), return_value=statuses
    )
    monkeypatch.setattr(discovery, "run_call", refused_then_unreachable)
    monkeypatch.setattr("deploy.cli.pay_failure.poll_nodes", poll)
    done = cli_harness.run("pay", "--no-hedge")
    assert done.exit_code == 3
    assert "91 STORAGE_DOWN: the database is unavailable" in done.output
    assert ("a1: no synchronous standby" in done.output) == is_operator
