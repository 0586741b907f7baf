"""`kessai acquirer held`, `resend` and `dismiss`, through the RPCs to an in-memory ledger."""

import asyncio
import json
from contextlib import nullcontext

import grpc
import grpc.aio
import pytest
from click.testing import CliRunner

from deploy.cli import acquirer_held
from deploy.cli.acquirer import acquirer
from deploy.clusters.node_client import Control, ControlError
from deploy.topology import Endpoint, find
from kessai_wire.control_pb2 import NodeStatus
from node.acquirers.held import HeldMessages
from node.acquirers.policy import is_own_reversal
from node.api import control, held
from node.ledger.commands import Type
from tests.deploy.reconciliation.trading_day import TradingDay
from tests.node.acquirers.front_harness import MemoryEngine
from tests.node.ledger.acquired_days import change, outbox_items

CODES = ("05", "30", "30")


@pytest.fixture
def day():
    """A day with a held refund for each of `CODES`."""
    day = TradingDay()
    for code in CODES:
        day.ledger.apply(change(Type.HOLD, day.queue(Type.REFUND, 400, of=day.pay()), code))
    return day


@pytest.fixture
def call(day, monkeypatch):
    """Return a function that runs `work(control)` while a server has the day's ledger."""
    engine = MemoryEngine(day.ledger)
    links = [{"name": "cards"}, {"name": "debit"}]
    engine.status = lambda: NodeStatus(log_format=day.ledger.log_format, acquirers=links)

    async def serve(work):
        messages = HeldMessages(
            engine, lambda key: None, lambda item: 1500 if is_own_reversal(item) else 0
        )
        handler = held.build_handler(messages, None)
        server = grpc.aio.server(handlers=[control.build_handler(engine), handler])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            with Control(Endpoint(f"127.0.0.1:{port}")) as connected:
                return await asyncio.to_thread(work, connected)
        finally:
            await server.stop(0)

    return lambda work: asyncio.run(serve(work))


@pytest.fixture
def run(call, monkeypatch):
    """Return a function that runs a subcommand, and checks its exit status."""
    monkeypatch.setattr("deploy.cli.options._local_topology", lambda: find("renewed-acquirers"))
    monkeypatch.setattr("deploy.cli.options.with_certificates", lambda topology, _: topology)
    monkeypatch.setattr("deploy.cli.actions.record_result", lambda *_: None)
    monkeypatch.setattr("deploy.cli.actions.operator", lambda: "night@desk")

    def run(*words, status=0):
        def invoke(connected):
            monkeypatch.setattr(
                acquirer_held, "connect_to_leader", lambda *_: nullcontext(connected)
            )
            return CliRunner().invoke(acquirer, words, catch_exceptions=False)

        result = call(invoke)
        assert result.exit_code == status, result.output
        return json.loads(result.stdout) if "--json" in words else result.output

    return run


def held_codes(day):
    return [item.held_code for item in outbox_items(day.ledger.storage)]


def test_list_has_every_held_message_and_no_card_data(run):
    assert tuple(each["code"] for each in run("held", "--json")["held"]) == CODES
    assert "2 messages, 800 yen" in run("held", "--code", "30")
    assert run("held", "--acquirer", "debit", "--json") == {"held": []}
    assert "tok-" not in str(run("held", "--json"))


def test_resend_by_acquirer_and_code_can_be_repeated(run, day):
    words = ("resend", "--acquirer", "cards", "--code", "30", "--reason", "修正　済み", "--json")
    assert [len(run(*words)["messages"]) for _ in range(2)] == [2, 0]
    assert held_codes(day) == ["05", "", ""]
    decisions = run("held", "--history", "--json")["decisions"]
    recorded = [(each["action"], each["operator"], each["reason"]) for each in decisions]
    assert recorded == [("resend", "night@desk", "修正　済み")] * 2


def test_dismissal_by_rrn_can_be_repeated_and_is_exported(run, day):
    rrn = outbox_items(day.ledger.storage)[0].rrn
    assert "would dismiss: 1" in run("dismiss", rrn, "--reason", "by hand", "--dry-run")
    assert "dismissed: 1" in run("dismiss", rrn.lower(), "--reason", "by hand")
    assert run("dismiss", rrn, "--reason", "by hand", "--json")["skipped"] == [rrn]
    exported = [line for line in map(json.loads, day.export()) if "held_code" in line]
    assert [(line["kind"], line["held_code"], line.get("reason")) for line in exported] == [
        ("outbox", "30", None),
        ("outbox", "30", None),
        ("decision", "05", "by hand"),
    ]


@pytest.mark.parametrize(
    ("words", "status", "cause"),
    [
        (["--reason", "r"], 2, "--acquirer"),
        (["--acquirer", "cards"], 2, "--reason"),
        (["--acquirer", "cards", "--reason", " "], 2, "--reason"),
        (["--acquirer", "cards", "--reason", "two\nlines"], 2, "--reason"),
        (["--acquirer", "cards", "--code", "", "--reason", "r"], 2, "--code"),
        (["--acquirer", "card", "--reason", "r"], 1, "cards, debit"),
        (["000000003000", "00000000FFFF", "--reason", "r"], 1, "00000000FFFF"),
    ],
)
def test_bad_selection_or_reason_changes_nothing(run, day, words, status, cause):
    assert cause in run("dismiss", *words, status=status)
    assert tuple(held_codes(day)) == CODES


def test_list_is_refused_while_the_log_format_cannot_hold_a_message(run, day):
    day.ledger.log_format = 6
    assert "upgrade finish" in run("held", status=1)


@pytest.mark.parametrize(
    "wrong", [{"action": "drop"}, {"reason": ""}, {"user": "a\nb"}, {"messages": [("T\0", "1", 0)]}]
)
def test_malformed_decision_is_not_logged(call, day, wrong):
    item, index = outbox_items(day.ledger.storage)[0], day.ledger.index
    messages = [(item.payment_key, item.rrn, 0)]
    fields = {"action": "dismiss", "messages": messages, "user": "u", "reason": "r"} | wrong
    with pytest.raises(ControlError) as raised:
        call(lambda connected: connected.decide_held(**fields))
    assert (raised.value.code, day.ledger.index) == (grpc.StatusCode.INVALID_ARGUMENT, index)


def test_nothing_is_dismissed_if_one_selected_reversal_must_wait(day, run):
    reversal = day.give_up(day.queue(Type.SALE))
    day.ledger.apply(change(Type.HOLD, reversal, "30"))
    options = "--acquirer", "cards", "--reason", "settled"
    for preview in ((), ("--dry-run",)):
        assert reversal.rrn in run("dismiss", *options, *preview, status=1)
    assert held_codes(day) == [*CODES, "30"]
    run("dismiss", *options, "--code", "05")
    run("resend", *options)
    assert held_codes(day) == ["", "", ""]
