"""Atomic updates of the merchant registry, and the rules that depend on it."""

import random

import msgspec
import pytest

from deploy.merchants.registry import Registry, download, split
from node.ledger import registry, windows
from node.ledger.admission import Refusal, RefusalKind, admit
from node.ledger.audit import digest, replay_and_compare, verify
from node.ledger.availability import with_log_format_check
from node.ledger.commands import Service, Type, control_command, newest_format
from node.ledger.contracts import RegistryView, interim_refusal
from node.ledger.prechecks import build_admission
from node.ledger.registry import Contract, Merchant
from node.ledger.tables import Table
from node.ledger.windows import TERMINAL_ACTS, Act, Stop, Window, Windows
from tests.node.ledger.harness import START_MS, LedgerHarness, approved, declined

MERCHANTS = {
    "MARKET": Merchant("", (Contract.CREDIT, Contract.E_MONEY, Contract.TRANSIT_IC)),
    "KIOSK": Merchant("", (Contract.TRANSIT_IC,)),
    "HOTEL": Merchant("", (Contract.CREDIT,)),
}
SAMPLE_REGISTRY = Registry(MERCHANTS, {f"{name}-1": name for name in MERCHANTS})


def update(harness, wanted):
    """Return the commands that change the merchant registry to `wanted`."""
    head, current = download(harness.storage.get)
    parts = split(current, wanted, head.revision, message_bytes=340)
    return [registry.update_command(registry.decode_part(each)) for each in parts]


def register(harness, wanted):
    """Change the merchant registry to `wanted`, asserting that each part is approved."""
    for command in update(harness, wanted):
        approved(*harness.apply(command))


def code(harness, merchant, service, kind, terminal="", **more):
    """Admit and apply a merchant's command, and return its response code."""
    terminal = terminal or f"{merchant}-1"
    command = harness.command(service, kind, merchant=merchant, terminal=terminal, **more)
    return (precheck(harness, command) or harness.apply(command)[0]).response_code


def precheck(harness, command, offered=()):
    """Return the answer of the pre-checks to a command, at a site that offers these services."""
    admit_at = build_admission(
        lambda commands: admit(harness.storage, commands),
        log_format=newest_format,
        registry=lambda: RegistryView(harness.storage.get),
        windows=lambda: windows.read_schedule(harness.storage),
        site="a",
        services=offered,
    )
    return admit_at([command], harness.now_ms)[0]


def schedule(acts, *services):
    """Build a schedule with one open window that blocks the given operations and services."""
    return Windows(1, (Window("w", 0, 2 * START_MS, (Stop(0, acts, services),)),))


def test_a_registered_terminal_serves_only_its_merchant_and_contracts(harness):
    """Payments are declined at another merchant's terminal, or for a service not contracted."""
    register(harness, SAMPLE_REGISTRY)
    assert code(harness, "HOTEL", Service.CREDIT, Type.SALE) == "00"
    assert code(harness, "HOTEL", Service.UNIONPAY, Type.SALE) == "57"
    assert code(harness, "KIOSK", Service.E_MONEY, Type.TOP_UP) == "00"
    assert code(harness, "HOTEL", Service.CREDIT, Type.AUTHORISE, "MARKET-1") == "58"
    assert code(harness, "HOTEL", 0, Type.CLOSE, "MARKET-1") == "58"
    assert code(harness, "HOTEL", Service.CREDIT, Type.AUTHORISE, "PHONE") == "00"
    assert code(harness, "UNLISTED", Service.UNIONPAY, Type.SALE) == "00"


def test_window_outranks_offered_services_which_outrank_the_registry(harness):
    shop = {"merchant": "HOTEL", "terminal": "HOTEL-1"}
    settled = harness.command(Service.UNIONPAY, Type.SALE, **shop)
    approved(*harness.apply(settled))
    sale = harness.command(Service.UNIONPAY, Type.SALE, **shop)
    register(harness, SAMPLE_REGISTRY)
    assert precheck(harness, sale).kind is RefusalKind.NOT_CONTRACTED
    assert precheck(harness, sale, ["CREDIT"]).kind is RefusalKind.SERVICE_NOT_OFFERED
    harness.apply(windows.schedule_command(schedule(TERMINAL_ACTS, Service.UNIONPAY)))
    assert precheck(harness, sale, ["CREDIT"]).kind is RefusalKind.SERVICE_RESTRICTED
    assert precheck(harness, settled, ["CREDIT"]).replayed


def test_a_sale_can_be_replayed_and_refunded_after_its_contract_ends(harness):
    """A sale can be retried and refunded after the merchant's contract for its service ends."""
    sale = harness.do(Service.UNIONPAY, Type.SALE, merchant="HOTEL", terminal="HOTEL-1")
    register(harness, SAMPLE_REGISTRY)
    assert code(harness, "HOTEL", Service.UNIONPAY, Type.SALE, stan=1) == "00"
    assert code(harness, "HOTEL", Service.UNIONPAY, Type.REFUND, of=sale.key) == "00"


def test_the_previous_merchant_can_reverse_and_close_at_a_moved_terminal(harness):
    """After a terminal is reassigned, its old merchant can still reverse sales and close."""
    sale = harness.do(Service.CREDIT, Type.SALE, merchant="OLD", terminal="HOTEL-1")
    register(harness, SAMPLE_REGISTRY)
    assert code(harness, "HOTEL", Service.CREDIT, Type.SALE) == "58"
    assert code(harness, "OLD", Service.CREDIT, Type.REVERSAL, "HOTEL-1", of=sale.key) == "00"
    assert code(harness, "OLD", 0, Type.CLOSE, "HOTEL-1") == "00"
    assert code(harness, "HOTEL", Service.CREDIT, Type.SALE) == "00"


@pytest.mark.parametrize(
    ("services", "refused"),
    [([Service.E_MONEY], {"MARKET", "UNLISTED"}), ([], {*MERCHANTS, "UNLISTED"})],
)
def test_close_of_all_services_is_refused_only_if_a_contracted_service_is_stopped(
    harness, services, refused
):
    """Maintenance blocks a merchant's full daily close only if it stops a service they use."""
    register(harness, SAMPLE_REGISTRY)
    harness.apply(windows.schedule_command(schedule(TERMINAL_ACTS, *services)))
    for name in (*MERCHANTS, "UNLISTED"):
        assert code(harness, name, 0, Type.CLOSE) == ("91" if name in refused else "00")
        assert bool(interim_refusal(harness.storage, f"{name}-1", 0, START_MS)) == (name in refused)
    assert code(harness, "KIOSK", Service.E_MONEY, Type.TOP_UP) == "91"


def test_service_window_blocks_interim_totals_only_for_merchants_with_that_service(harness):
    """Maintenance of a service blocks reading running totals only for merchants that use it."""
    register(harness, Registry(MERCHANTS))
    for name in ("HOTEL", "MARKET"):
        assert code(harness, name, Service.CREDIT, Type.SALE) == "00"
    harness.apply(windows.schedule_command(schedule(TERMINAL_ACTS, Service.E_MONEY)))
    assert not interim_refusal(harness.storage, "HOTEL-1", 0, START_MS)
    assert interim_refusal(harness.storage, "MARKET-1", 0, START_MS)


def test_interleaved_repeated_and_abandoned_registry_updates_are_atomic(harness):
    """A merchant registry upload applies fully or not at all, even if interleaved or retried."""
    rng, live, outcomes = random.Random(1), Registry(), set()

    def draw():
        """Return a random merchant registry and the commands that upload it."""
        owners = {f"T{n}": rng.choice(list(MERCHANTS)) for n in rng.sample(range(12), 8)}
        wanted = Registry(MERCHANTS, owners)
        return wanted, update(harness, wanted)

    uploads = [draw(), draw()]
    for _ in range(45):
        if rng.random() < 0.25:
            uploads.reverse()
        wanted, commands = uploads[0]
        command = commands.pop(0)
        (receipt,) = harness.apply(command)
        assert harness.apply(command)[0].replayed
        outcomes.add(receipt.reason)
        if not commands and not receipt.reason:
            live = wanted
        view = RegistryView(harness.storage.get)
        assert all(view.merchant_of(f"T{n}") == live.terminals.get(f"T{n}", "") for n in range(12))
        if not commands or receipt.reason:
            uploads[0] = draw()
    assert len(outcomes) == 3
    assert download(harness.storage.get)[1] == live != Registry()
    assert replay_and_compare(harness.storage, harness.log) == []


def test_registry_update_with_a_lost_or_malformed_part_does_not_commit(harness):
    """A multi-part merchant registry upload with a missing or invalid part changes nothing."""
    first, _, *rest = update(harness, SAMPLE_REGISTRY)
    approved(*harness.apply(first))
    misplaced = '{"upload":"a","base":0,"number":0,"last":true,"terminals":{"4096":{"T":"M"}}}'
    for command in (*rest, control_command("registry.a-0", misplaced)):
        declined(*harness.apply(command), "57")
    assert download(harness.storage.get)[1] == Registry()


def test_audit_detects_a_lost_registry_shard():
    """The audit reports a terminal whose merchant has vanished from the merchant registry."""
    harness = LedgerHarness()
    register(harness, SAMPLE_REGISTRY)
    key = registry.read_head(harness.storage.get).key(registry.merchant_shard("KIOSK"))
    harness.storage.put(Table.REGISTRY, [(key, msgspec.msgpack.encode({}))])
    assert "registry: terminal KIOSK-1 belongs to unknown merchant KIOSK" in verify(harness.storage)


def test_log_format_3_stores_no_merchant_registry_or_service_window_history(harness):
    """Log format 3 refuses merchant registry updates and keeps no past maintenance schedules."""
    (answer,) = with_log_format_check(lambda: 3, lambda commands: [None])(
        update(harness, SAMPLE_REGISTRY)[:1]
    )
    assert isinstance(answer, Refusal)
    assert "upgrade finish" in answer.message
    assert "upgrade finish" in Windows().refusal(schedule((Act.WEB,)), 0, log_format=3)
    harness.apply(windows.schedule_command(schedule(TERMINAL_ACTS)), log_format=3)
    assert not list(harness.storage.scan(Table.HISTORY))
    assert b"rolled_back" not in windows.encode_windows(windows.read_schedule(harness.storage))


def test_registry_update_in_log_format_4_produces_the_pinned_ledger_digest(harness):
    """A merchant registry update gives the same ledger bytes as in the release of log format 4."""
    text = (
        '{"upload":"a","base":0,"number":0,"last":true,"terminals":{"6752":{"T":"M"}},'
        '"merchants":{"672":{"M":["店",[1,100],[["fax","0300000000"]],"ja"]}}}'
    )
    approved(*harness.apply(control_command("registry.a-0", text), log_format=4))
    harness.apply(windows.schedule_command(schedule((Act.WEB,))), log_format=4)
    assert digest(harness.storage).hex()[:32] == "6079a407c25c2c9621943f54fe3f13db"
