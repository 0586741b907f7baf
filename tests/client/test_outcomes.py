"""One table of outcomes, on which the clients, the gateways and `kessai pay` all agree."""

import asyncio
import inspect
import json
import math
import shutil
import time
from contextlib import closing

import pytest

import kessai
from kessai import AsyncClient, AsyncGateway, Client, Gateway, RetryPolicy, Type
from kessai_client.journal import TerminalJournal
from kessai_client.records import Result, ResultRecord
from kessai_wire import settlement_pb2 as pb
from tests.client.test_client import CARD, refusal
from tests.client.test_gateway import DATE, build
from tests.loadtest.fake_api import CliHarness, FakeSettlementApi

PATIENT = RetryPolicy(10_000, 60_000, backoff_cap_ms=1, hedge_after_ms=math.inf)
SALE = build().key
MISSING_SALE = build(stan=99).key
DECLINED = "tok-NOFUNDS51"


class Ledger(FakeSettlementApi):
    """One node that applies reversals. `script` decides what happens to the next attempts."""

    script = ()

    def settle(self, node_index, key, content, token=""):
        step, *self.script = self.script or ["settle"]
        if step == "lost":
            raise ConnectionResetError
        if step.isupper():
            raise refusal(*step.split())
        reply = super().settle(node_index, key, content, DECLINED if step == "decline" else token)
        if key.endswith(".0400") and SALE in self.ledger and reply.outcome == pb.OUTCOME_APPROVED:
            self.ledger[SALE].state = pb.TRANSACTION_STATE_REVERSED
        if step == "reply-lost":
            raise ConnectionResetError
        return reply


class Library:
    """Drives a client class. Each method acts on the terminal's first request."""

    def __init__(self, kind, ledger, home):
        self.kind, self.endpoints, self.journal = kind, ledger.endpoints, home / "terminals"

    def outcome(self, method, *arguments, **options):
        try:
            assert self.call(method, *arguments, **options).approved
        except kessai.DeclinedError:
            return "declined"
        except kessai.RejectedError as error:
            return f"refused {error.reason}"
        except kessai.OutcomeUnknownError:
            return "unknown"
        return "approved"

    def call(self, method, *arguments, **options):
        client = self.connect()
        if not inspect.iscoroutinefunction(client.close):
            with closing(client):
                return getattr(client, method)(*arguments, **options)

        async def run():
            async with client:
                return await getattr(client, method)(*arguments, **options)

        return asyncio.run(run())


class Journaled(Library):
    def connect(self):
        terminal = {"merchant": "M1", "terminal": "T1", "journal": self.journal}
        return self.kind(self.endpoints, retry=PATIENT, **terminal)

    def send(self, request):
        options = {"original_key": request.original_key, "business_date": DATE}
        return self.outcome("submit", Type(request.type), 500, request.card_token, **options)

    def retry(self, request):
        return self.outcome("resume", request.key)

    def reverse(self, request):
        return self.outcome("reverse", request.key)


class Stateless(Library):
    def connect(self):
        return self.kind(self.endpoints, retry=PATIENT)

    def send(self, request):
        return self.outcome("send", request)

    def retry(self, request):
        return self.outcome("resume", request)

    def reverse(self, request):
        return self.outcome("reverse", request)


class Command:
    def __init__(self, _, ledger, home):
        self.cli, self.journal = CliHarness(ledger, home), home / "terminals"

    def outcome(self, *arguments):
        done = self.cli.run(*arguments, "--json")
        document = json.loads(done.stdout)
        result = ["ok", "declined", "refused", "unknown"][done.exit_code]
        assert document["result"] == result
        assert ("reply" in document) == (done.exit_code < 2)
        return {"ok": "approved", "refused": f"refused {document.get('reason')}"}.get(
            result, result
        )

    def send(self, request, *options):
        return self.outcome("pay", *self.options(request), *options)

    def options(self, request):
        return [
            *("--merchant=M1", "--terminal=T1", f"--date={DATE}", "--amount=500"),
            *(f"--type={Type(request.type).name}", f"--card={request.card_token}"),
            *(f"--original={request.original_key}", "--deadline=60", "--no-hedge"),
        ]

    def retry(self, request):
        return self.send(request, "--stan=1")

    def reverse(self, request):
        return self.outcome("reverse", request.key)


JOURNALED = {"Client": (Journaled, Client), "AsyncClient": (Journaled, AsyncClient)}
STATELESS = {"Gateway": (Stateless, Gateway), "AsyncGateway": (Stateless, AsyncGateway)}
TERMINALS = JOURNALED | STATELESS | {"pay": (Command, None)}


@pytest.fixture
def ledger():
    with Ledger(node_count=1, lists_nodes=True) as ledger:
        yield ledger


@pytest.fixture
def terminal(request, ledger, tmp_path, monkeypatch):
    monkeypatch.setattr("deploy.cli.pay.STATE", tmp_path)
    # The command's own policy would hedge, or time out, on a slow machine.
    monkeypatch.setattr("deploy.cli.pay.RetryPolicy", lambda **_: PATIENT)
    driver, kind = TERMINALS[request.param]
    return driver(kind, ledger, tmp_path)


def using(*names):
    return pytest.mark.parametrize("terminal", names, indirect=True)


DENIED, STOPPED = "PERMISSION_DENIED DENIED", "FAILED_PRECONDITION STOPPED"
INVALID, REUSED = "INVALID_ARGUMENT BAD_INPUT", "ALREADY_EXISTS KEY_REUSED"
NO_ORIGINAL = "NOT_FOUND ORIGINAL_NOT_FOUND"
REQUESTS = {
    "declined": build(token=DECLINED),
    "refund": build(Type.REFUND, token=CARD, original_key=MISSING_SALE),
}
# Each step is an operation, what happens to its attempts, and the outcome.
TABLE = {
    "approved": [("send", [], "approved"), ("retry", [], "approved")],
    "declined": [("send", [], "declined"), ("retry", [], "declined")],
    "request lost": [("send", ["lost"], "approved")],
    "reply lost": [("send", ["reply-lost"], "approved")],
    "access denied": [("send", [DENIED], "refused DENIED")],
    "service stopped": [("send", [STOPPED], "refused STOPPED")],
    "key has other content": [("send", [REUSED], "refused KEY_REUSED")],
    "refund of a missing sale": [("send", [NO_ORIGINAL], "refused ORIGINAL_NOT_FOUND")],
    "reply lost, then denied": [
        ("send", ["reply-lost", DENIED], "unknown"),
        ("retry", [DENIED], "unknown"),
        ("retry", [], "approved"),
    ],
    "request lost, then stopped": [
        ("send", ["lost", STOPPED], "unknown"),
        ("retry", [STOPPED], "unknown"),
    ],
    "request lost, then invalid": [("send", ["lost", INVALID], "refused BAD_INPUT")],
    "approved, then its retry denied": [("send", [], "approved"), ("retry", [DENIED], "unknown")],
    "reversed": [
        ("send", [], "approved"),
        ("reverse", [], "approved"),
        ("retry", [], "refused REVERSED"),
        ("reverse", [], "approved"),
    ],
    "reversed while unknown": [
        ("send", ["reply-lost", DENIED], "unknown"),
        ("reverse", [], "approved"),
        ("retry", [], "refused REVERSED"),
    ],
    "reversal's reply lost": [
        ("send", [], "approved"),
        ("reverse", ["reply-lost", DENIED], "unknown"),
        ("retry", [DENIED], "unknown"),
        ("retry", [], "refused REVERSED"),
    ],
    "reversal denied": [("send", [], "approved"), ("reverse", [DENIED], "unknown")],
    "reversal refused": [
        ("send", [], "approved"),
        ("reverse", ["INVALID_ARGUMENT WRONG_STATE"], "refused WRONG_STATE"),
        ("retry", [], "approved"),
    ],
    "reversal declined": [
        ("send", [], "approved"),
        ("reverse", ["decline"], "declined"),
        ("retry", [], "approved"),
    ],
}


@pytest.mark.soak(ci=True)
@using(*TERMINALS)
@pytest.mark.parametrize("case", TABLE)
def test_every_terminal_reports_the_outcomes_in_the_table(terminal, ledger, case):
    request = REQUESTS.get(case.split()[0], build())
    for operation, script, expected in TABLE[case]:
        ledger.script = script
        assert getattr(terminal, operation)(request) == expected, operation
        assert not ledger.script


@using(*JOURNALED, "pay")
def test_new_sale_that_repeats_a_key_after_journal_loss_is_refused(terminal, ledger):
    """The fake ledger's clock is years behind, so the first sale is an old one."""
    assert terminal.send(build()) == "approved"
    shutil.rmtree(terminal.journal)
    for operation in (terminal.send, terminal.retry, terminal.reverse):
        assert operation(build()) == "refused KEY_REUSED"
    assert list(ledger.ledger) == [SALE]
    assert terminal.send(build()) == "approved"
    assert len(ledger.ledger) == 2


@using("pay")
@pytest.mark.parametrize("script", [[], [DENIED], ["lost", DENIED]])
def test_key_stays_another_payments_after_an_attempt_with_other_content(terminal, ledger, script):
    assert terminal.send(build()) == "approved"
    shutil.rmtree(terminal.journal)
    assert terminal.send(build()) == "refused KEY_REUSED"
    ledger.script = script
    assert terminal.send(build(), "--stan=1", "--amount=600") != "approved"
    assert terminal.retry(build()) == "refused KEY_REUSED"
    ledger.script = ["INVALID_ARGUMENT AMOUNT_DIFFERS"]  # only a reversal of 500 could succeed
    assert terminal.reverse(build()).startswith("refused")
    assert ledger.ledger[SALE].state == pb.TRANSACTION_STATE_CAPTURED


@using("pay")
@pytest.mark.parametrize("resolution", ["retry", "reverse"])
def test_stan_of_an_unknown_payment_is_refused_for_other_content(terminal, ledger, resolution):
    ledger.script = ["lost", DENIED]
    assert terminal.send(build()) == "unknown"
    assert terminal.send(build(), "--stan=1", "--amount=50000") == "refused KEY_REUSED"
    assert not ledger.ledger
    assert getattr(terminal, resolution)(build()) == "approved"


@using("pay")
def test_stan_of_a_refused_payment_is_free_for_other_content(terminal, ledger):
    ledger.script = [INVALID]
    assert terminal.send(build()).startswith("refused")
    assert terminal.send(build(), "--stan=1", "--amount=600") == "approved"


@using(*JOURNALED, "pay")
def test_retries_keep_their_nonce_and_a_new_journal_sends_another(terminal, ledger):
    ledger.script = ["lost", DENIED]
    assert (terminal.send(build()), terminal.retry(build())) == ("unknown", "approved")
    shutil.rmtree(terminal.journal)
    terminal.send(build())
    first, *retries, other = ledger.nonces
    assert retries == [first, first]
    assert len({0, first, other}) == 3


@using("pay")
def test_mistyped_retry_without_a_journal_does_not_block_the_right_one(terminal):
    assert terminal.send(build()) == "approved"
    shutil.rmtree(terminal.journal)
    assert terminal.send(build(), "--stan=1", "--amount=600") == "refused KEY_REUSED"
    assert terminal.retry(build()) == "approved"
    assert terminal.reverse(build()) == "approved"


@using(*JOURNALED, "pay")
def test_sale_stands_if_the_decline_of_its_reversal_cannot_be_journaled(
    terminal, ledger, monkeypatch
):
    def fail(*_):
        raise kessai.JournalError("no space left on device")

    assert terminal.send(build()) == "approved"
    ledger.script = [DENIED]
    assert terminal.reverse(build()) == "unknown"
    monkeypatch.setattr(TerminalJournal, "record", fail)
    ledger.script = ["decline"]
    assert terminal.retry(build()) == "approved"


@using(*JOURNALED, "pay")
@pytest.mark.parametrize(
    ("script", "later", "expected"),
    [(["decline"], Result.UNKNOWN, "approved"), ([], Result.REFUSED, "refused REVERSED")],
)
def test_settled_reversal_counts_whatever_its_concurrent_call_gets(
    terminal, ledger, script, later, expected
):
    assert terminal.send(build()) == "approved"
    ledger.script = script
    terminal.reverse(build())
    journal = TerminalJournal(terminal.journal / "T1.ndjson")
    call = journal.begin(journal.requests()[0][0])
    journal.record(ResultRecord(call.ask, call.key, later, 0.0, 0.0, 0.0, 1, ""))
    assert terminal.retry(build()) == expected


@using("pay")
def test_interrupt_before_the_date_of_a_retry_is_known_advises_no_date(terminal, monkeypatch):
    """After midnight, a retry with today's date would be a second charge."""

    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(TerminalJournal, "find_timed_out", interrupt)
    done = terminal.cli.run("pay", "--stan=1")
    assert done.exit_code == 1
    assert "--date" not in done.output


@using(*JOURNALED, "pay")
def test_replay_of_a_sale_that_was_settled_just_now_is_approved(terminal, ledger):
    """A proxy can send a request twice."""
    assert terminal.send(build()) == "approved"
    shutil.rmtree(terminal.journal)
    ledger.ledger[SALE].settled_at_ms = int(time.time() * 1000) + 3_600_000
    assert terminal.send(build()) == "approved"


@using(*STATELESS, "pay")
@pytest.mark.parametrize("is_reversed", [True, False])
def test_retry_without_a_journal_gets_the_current_outcome(terminal, is_reversed):
    assert terminal.send(build()) == "approved"
    if is_reversed:
        assert terminal.reverse(build()) == "approved"
    shutil.rmtree(terminal.journal, ignore_errors=True)
    for _ in range(2):
        assert terminal.retry(build()) == ("refused REVERSED" if is_reversed else "approved")


@using(*STATELESS, "pay")
def test_replayed_approval_is_unknown_if_its_state_cannot_be_read(terminal, monkeypatch):
    def unavailable(*_):
        raise kessai.UnavailableError("no leader")

    monkeypatch.setattr("kessai_client.cluster.Router.inquire", unavailable)
    assert terminal.send(build()) == "approved"
    assert terminal.retry(build()) == "unknown"


@using("pay")
def test_refused_stan_stays_free_and_its_next_refusal_is_final(terminal, ledger):
    for _ in range(2):
        ledger.script = [STOPPED]
        assert terminal.retry(build()) == "refused STOPPED"
    assert not TerminalJournal(terminal.journal / "T1.ndjson").pending()
    assert terminal.retry(build()) == "approved"


@using("pay")
def test_slip_of_a_reversed_sale_shows_no_approval(terminal):
    terminal.send(build())
    terminal.reverse(build())
    slip = terminal.cli.run("pay", *terminal.options(build()), "--stan=1").output
    assert "REVERSED" in slip
    assert "approv" not in slip.lower()


@using("pay")
def test_reverse_tries_each_request_that_may_have_settled_under_the_key(terminal, ledger):
    journal = TerminalJournal(terminal.journal / "T1.ndjson")
    for amount in (500, 600):
        journal.begin(build(amount=amount))
    ledger.script = ["INVALID_ARGUMENT AMOUNT_DIFFERS"]
    assert terminal.reverse(build()) == "approved"
    (sent,) = ledger.contents.values()
    assert pb.SettleRequest.FromString(sent).amount_minor == 600
