"""Atomic updates of the merchant registry, and the rules that depend on it."""

import random

import msgspec
import pytest

from deploy.merchants.registry import Registry, download, split
from node.ledger import registry, windows
from node.ledger.admission import Refusal, admit, supported_only
from node.ledger.audit import digest, rederive, verify
from node.ledger.commands import Service, Type, control_command
from node.ledger.contracts import RegistryView, contracted_only, interim_refusal
from node.ledger.registry import Contract, Merchant
from node.ledger.tables import Table
from node.ledger.windows import TERMINAL_ACTS, Act, Stop, Window, Windows
from tests.node.ledger.desk import START_MS, Desk, approved, declined

MERCHANTS = {
    "MARKET": Merchant("", (Contract.CREDIT, Contract.E_MONEY, Contract.TRANSIT_IC)),
    "KIOSK": Merchant("", (Contract.TRANSIT_IC,)),
    "HOTEL": Merchant("", (Contract.CREDIT,)),
}
TOWN = Registry(MERCHANTS, {f"{name}-1": name for name in MERCHANTS})


def update(desk, wanted):
    head, current = download(desk.storage.get)
    parts = split(current, wanted, head.revision, message_bytes=340)
    return [registry.update_command(registry.decode_part(each)) for each in parts]


def register(desk, wanted):
    for command in update(desk, wanted):
        approved(*desk.apply(command))


def code(desk, merchant, service, kind, terminal="", **more):
    terminal = terminal or f"{merchant}-1"
    command = desk.command(service, kind, merchant=merchant, terminal=terminal, **more)
    view = RegistryView(desk.storage.get)
    checked = contracted_only(lambda: view, lambda commands: admit(desk.storage, commands))
    at = windows.within_hours(lambda: windows.stored(desk.storage), checked, view.contracts)
    return (at([command], desk.now_ms)[0] or desk.apply(command)[0]).response_code


def schedule(acts, *services):
    return Windows(1, (Window("w", 0, 2 * START_MS, (Stop(0, acts, services),)),))


def test_a_registered_terminal_serves_only_its_merchant_and_contracts(desk):
    register(desk, TOWN)
    assert code(desk, "HOTEL", Service.CREDIT, Type.SALE) == "00"
    assert code(desk, "HOTEL", Service.UNIONPAY, Type.SALE) == "57"
    assert code(desk, "KIOSK", Service.E_MONEY, Type.TOP_UP) == "00"
    assert code(desk, "HOTEL", Service.CREDIT, Type.AUTHORISE, "MARKET-1") == "58"
    assert code(desk, "HOTEL", 0, Type.CLOSE, "MARKET-1") == "58"
    assert code(desk, "HOTEL", Service.CREDIT, Type.AUTHORISE, "PHONE") == "00"
    assert code(desk, "UNLISTED", Service.UNIONPAY, Type.SALE) == "00"


def test_a_sale_can_be_replayed_and_refunded_after_its_contract_ends(desk):
    sale = desk.do(Service.UNIONPAY, Type.SALE, merchant="HOTEL", terminal="HOTEL-1")
    register(desk, TOWN)
    assert code(desk, "HOTEL", Service.UNIONPAY, Type.SALE, stan=1) == "00"
    assert code(desk, "HOTEL", Service.UNIONPAY, Type.REFUND, of=sale.key) == "00"


def test_the_previous_merchant_can_reverse_and_close_at_a_moved_terminal(desk):
    sale = desk.do(Service.CREDIT, Type.SALE, merchant="OLD", terminal="HOTEL-1")
    register(desk, TOWN)
    assert code(desk, "HOTEL", Service.CREDIT, Type.SALE) == "58"
    assert code(desk, "OLD", Service.CREDIT, Type.REVERSAL, "HOTEL-1", of=sale.key) == "00"
    assert code(desk, "OLD", 0, Type.CLOSE, "HOTEL-1") == "00"
    assert code(desk, "HOTEL", Service.CREDIT, Type.SALE) == "00"


@pytest.mark.parametrize(
    ("services", "refused"),
    [([Service.E_MONEY], {"MARKET", "UNLISTED"}), ([], {*MERCHANTS, "UNLISTED"})],
)
def test_close_of_all_services_is_refused_only_if_a_contracted_service_is_stopped(
    desk, services, refused
):
    register(desk, TOWN)
    desk.apply(windows.order(schedule(TERMINAL_ACTS, *services)))
    for name in (*MERCHANTS, "UNLISTED"):
        assert code(desk, name, 0, Type.CLOSE) == ("91" if name in refused else "00")
        assert bool(interim_refusal(desk.storage, f"{name}-1", 0, START_MS)) == (name in refused)
    assert code(desk, "KIOSK", Service.E_MONEY, Type.TOP_UP) == "91"


def test_contracts_apply_to_the_interim_totals_of_an_unlisted_terminal(desk):
    register(desk, Registry(MERCHANTS))
    for name in ("HOTEL", "MARKET"):
        assert code(desk, name, Service.CREDIT, Type.SALE) == "00"
    desk.apply(windows.order(schedule(TERMINAL_ACTS, Service.E_MONEY)))
    assert not interim_refusal(desk.storage, "HOTEL-1", 0, START_MS)
    assert interim_refusal(desk.storage, "MARKET-1", 0, START_MS)


def test_interleaved_repeated_and_abandoned_registry_updates_are_atomic(desk):
    rng, live, outcomes = random.Random(1), Registry(), set()

    def draw():
        owners = {f"T{n}": rng.choice(list(MERCHANTS)) for n in rng.sample(range(12), 8)}
        wanted = Registry(MERCHANTS, owners)
        return wanted, update(desk, wanted)

    uploads = [draw(), draw()]
    for _ in range(45):
        if rng.random() < 0.25:
            uploads.reverse()
        wanted, commands = uploads[0]
        command = commands.pop(0)
        (receipt,) = desk.apply(command)
        assert desk.apply(command)[0].replayed
        outcomes.add(receipt.reason)
        if not commands and not receipt.reason:
            live = wanted
        view = RegistryView(desk.storage.get)
        assert all(view.merchant_of(f"T{n}") == live.terminals.get(f"T{n}", "") for n in range(12))
        if not commands or receipt.reason:
            uploads[0] = draw()
    assert len(outcomes) == 3
    assert download(desk.storage.get)[1] == live != Registry()
    assert rederive(desk.storage, desk.log) == []


def test_registry_update_with_a_lost_or_malformed_part_does_not_commit(desk):
    first, _, *rest = update(desk, TOWN)
    approved(*desk.apply(first))
    misplaced = '{"upload":"a","base":0,"number":0,"last":true,"terminals":{"4096":{"T":"M"}}}'
    for command in (*rest, control_command("registry.a-0", misplaced)):
        declined(*desk.apply(command), "57")
    assert download(desk.storage.get)[1] == Registry()


def test_audit_detects_a_lost_registry_shard():
    desk = Desk()
    register(desk, TOWN)
    key = registry.read_head(desk.storage.get).key(registry.merchant_shard("KIOSK"))
    desk.storage.put(Table.REGISTRY, [(key, msgspec.msgpack.encode({}))])
    assert "registry: terminal KIOSK-1 belongs to unknown merchant KIOSK" in verify(desk.storage)


def test_registry_and_window_history_are_not_written_until_the_upgrade_is_finished(desk):
    (answer,) = supported_only(lambda: 3, lambda commands: [None])(update(desk, TOWN)[:1])
    assert isinstance(answer, Refusal)
    assert "upgrade finish" in answer.message
    assert "upgrade finish" in Windows().refusal(schedule((Act.WEB,)), 0, log_format=3)
    desk.apply(windows.order(schedule(TERMINAL_ACTS)), log_format=3)
    assert not list(desk.storage.scan(Table.HISTORY))
    assert b"rolled_back" not in windows.encode_windows(windows.stored(desk.storage))


def test_registry_rows_of_log_format_4_keep_their_digest(desk):
    text = (
        '{"upload":"a","base":0,"number":0,"last":true,"terminals":{"6752":{"T":"M"}},'
        '"merchants":{"672":{"M":["店",[1,100],[["fax","0300000000"]],"ja"]}}}'
    )
    approved(*desk.apply(control_command("registry.a-0", text), log_format=4))
    desk.apply(windows.order(schedule((Act.WEB,))), log_format=4)
    assert digest(desk.storage).hex()[:32] == "6079a407c25c2c9621943f54fe3f13db"
