"""The commands, the feed and the status monitor against a node of each engine."""

import asyncio
import json
from contextlib import closing
from functools import partial

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.cli.merchants import merchants
from deploy.clusters import ClusterError
from deploy.merchants import EXAMPLE, registry
from deploy.merchants.leader import LeaderConnection
from deploy.merchants.notices import sender
from deploy.merchants.notices.events import Cursor
from deploy.merchants.notices.feed import Feed
from deploy.merchants.notices.outbox import open_outbox
from deploy.merchants.registry import Registry
from deploy.merchants.status.monitor import Monitor
from deploy.operations import service_windows
from loadtest.drills.steps.renewal.expectations import compress, missing_notices
from loadtest.drills.steps.renewal.probes import TerminalProbe
from node.ledger.commands import Service, Type
from node.ledger.registry import decode_part
from node.ledger.windows import Windows
from tests.deploy.merchants.samples import EXAMPLE_REGISTRY, FIRST, HOUR_MS, SECOND
from tests.node.ledger.harness import LedgerHarness
from tests.waiting import LIMIT_S, until, until_async


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(registry, "_MAX_PAUSE_S", 0)


@pytest.mark.soak(ci=True)
async def test_merchant_registry_is_previewed_applied_exported_and_enforced(
    harness, tmp_path, monkeypatch
):
    """Merchant list changes made with the CLI decide whether a terminal's payments are approved."""
    monkeypatch.setattr("deploy.local.started.default_topology", lambda _: harness.topology)
    monkeypatch.setattr("deploy.cli.merchants.record_result", lambda *_: None)
    monkeypatch.setattr("deploy.cli.merchants._READ_TIMEOUT_S", LIMIT_S)
    desk = LedgerHarness()

    async def run(*arguments):
        result = await asyncio.to_thread(CliRunner().invoke, merchants, list(map(str, arguments)))
        assert result.exit_code == 0, result.output
        return result

    async def pay():
        sale = desk.command(Service.CREDIT, Type.SALE, merchant="HOTEL", terminal="KIOSK-01")
        return (await harness.engine.submit(sale)).response_code

    preview = await run("apply", EXAMPLE / "merchants.csv", "--dry-run")
    assert "add 3 merchants, add 4 terminals" in preview.stderr
    assert await pay() == "00"
    applied = await run("apply", EXAMPLE / "merchants.csv")
    assert applied.stdout == "revision 1: 3 merchants, 4 terminals\n"
    assert await pay() == "58"
    assert "fax      0300000002" in (await run("list", "KIOSK-01")).stdout

    exported = (await run("export")).stdout.replace("KIOSK-01", "").replace("HOTEL-01", "KIOSK-01")
    (tmp_path / "m.csv").write_text(exported)
    changes = json.loads((await run("apply", tmp_path / "m.csv", "--json")).stdout)["changes"]
    assert [list(each.values()) for each in changes] == [
        ["remove", "terminal", "HOTEL-01", "merchant HOTEL"],
        ["change", "terminal", "KIOSK-01", "merchant KIOSK -> HOTEL"],
    ]
    assert await pay() == "00"
    with pytest.raises(ClusterError, match="changed concurrently"):
        await asyncio.to_thread(
            registry.upload, harness.leader, registry.split(EXAMPLE_REGISTRY, Registry(), 1)
        )


@pytest.mark.soak(ci=True)
async def test_notice_sender_finds_every_event_after_downtime(harness, tmp_path):
    """Maintenance changes made while the notice sender was down are found when it returns."""

    async def order(*windows):
        await harness.call(partial(service_windows.order, change=lambda *_: windows))

    feed, planned = Feed(), compress(SECOND, wall_ms() + 24 * HOUR_MS, HOUR_MS)
    await order(planned)
    assert await harness.call(partial(feed.poll, Cursor())) == (Cursor(), [])
    await asyncio.to_thread(
        registry.upload, harness.leader, registry.split(Registry(), EXAMPLE_REGISTRY, 0, 500)
    )
    cursor, announced = await harness.call(partial(feed.poll, Cursor()))
    assert [each.kind for each in announced] == ["announced"]
    assert feed.merchants == EXAMPLE_REGISTRY.merchants

    now = compress(FIRST, wall_ms() - 60_000, 1)
    for end_ms in (now.end_ms, now.end_ms + 1, now.start_ms + 1):
        await order(planned, replace(now, end_ms=end_ms))
    await order(planned)
    cursor, missed = await harness.call(partial(feed.poll, cursor))
    assert [each.kind for each in missed] == ["started", "extended", "ended"]
    assert (await harness.call(partial(feed.poll, cursor)))[1] == []
    assert (await harness.call(partial(feed.poll, Cursor())))[1] == announced + missed

    before_restore = replace(cursor, schedule=Windows(99, (planned, now)))
    _, corrections = await harness.call(partial(feed.poll, before_restore))
    assert [each.kind for each in corrections] == ["ended"]

    with closing(Monitor(lambda: harness.topology, tmp_path, print)) as monitor:
        await asyncio.to_thread(until, lambda: monitor.poll() or monitor.snapshot.at_ms)
    assert Monitor(lambda: harness.topology, tmp_path, print).snapshot.schedule.windows == (
        planned,
    )


@pytest.mark.soak
async def test_merchant_registered_after_a_window_was_announced_gets_the_announcement(
    harness, receiver, tmp_path
):
    """A merchant added after maintenance was announced is still sent the announcement."""
    planned = compress(SECOND, wall_ms() + 24 * HOUR_MS, HOUR_MS)
    await harness.call(partial(service_windows.order, change=lambda *_: (planned,)))

    async def register(old, new, base):
        await asyncio.to_thread(registry.upload, harness.leader, registry.split(old, new, base))
        expected = (new.merchants, planned.id, ["announced"])
        await until_async(lambda: not any(missing_notices(receiver.received, *expected)))

    first = Registry({"KIOSK": EXAMPLE_REGISTRY.merchants["KIOSK"]})
    leader = LeaderConnection(lambda: harness.topology.control_endpoints)
    with closing(leader), open_outbox(tmp_path, sender_of="c") as outbox:
        async with asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(sender.run(leader, outbox, receiver.channels(), print))
            await register(Registry(), first, 0)
            await register(first, EXAMPLE_REGISTRY, 1)
            sending.cancel()


def test_registry_update_names_a_merchant_that_exceeds_the_message_size_limit():
    with pytest.raises(ClusterError, match=r"storing [A-Z]+ needs `limits\.message_bytes`"):
        registry.split(Registry(), EXAMPLE_REGISTRY, 0, message_bytes=300)


def test_mass_terminal_removal_is_split_into_bounded_parts():
    """Removing 2,000 terminals from the merchant list is sent in chunks of at most 256 entries."""
    old = Registry(EXAMPLE_REGISTRY.merchants, {f"T{number}": "KIOSK" for number in range(2000)})
    parts = map(decode_part, registry.split(old, Registry(), 1))
    assert max(len(each.merchants) + len(each.terminals) for each in parts) == 256


@pytest.mark.parametrize("terminals", [["TEST-1"], ["TEST-1", "TILL-1"]])
def test_rehearsal_probes_a_service_window_with_a_non_exempt_terminal(terminals, tmp_path):
    """The check that maintenance blocks payments never uses a terminal allowed to bypass it."""
    probe = TerminalProbe(
        None, EXAMPLE_REGISTRY.merchants, {"HOTEL": terminals}, 20170612, tmp_path
    )
    [used] = {request.terminal for request, _ in probe._requests("HOTEL", SECOND.stops)}
    assert not used.startswith(compress(SECOND, 0, 1).passes)
