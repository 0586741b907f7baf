"""The embedded engine: current totals (R2), log formats (E6), bugs and a hung disk (T10)."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace

from coordinator.configuration import ReplicaId
from coordinator.election.messages import LeaderSeen
from coordinator.records import NodeRecord
from kessai_wire.control_pb2 import FinishUpgradeReply
from node.embedded.replicated_ledger import ReplicatedLedger
from node.engine import NoQuorum, NotLeader, OutcomeUnknown, StorageDown
from node.ledger.commands import LOG_FORMATS, decode_batch, newest_format
from node.replication.interface import Event, Input, Output, Tick
from node.replication.messages import Append
from node.storage import Store, StoreClosed
from tests.node.driver.alone import leading
from tests.node.driver.test_in_flight import make_command
from tests.node.storage.parts import held, log
from tests.waiting import until


def read_totals(engine: ReplicatedLedger) -> Awaitable[object]:
    return engine.read_interim_totals("T0001", 0)


CURRENT_READS = [read_totals, ReplicatedLedger.require_current]


@pytest.mark.parametrize("read", CURRENT_READS)
async def test_R2_replaced_leader_names_its_successor_instead_of_answering(tmp_path, read):
    async with leading(tmp_path, peers=["a2"], resign=lambda epoch: None) as engine:
        await engine.submit(make_command(1))
        engine.on_election(LeaderSeen(100, "a2", "da2", 100))
        with pytest.raises(NotLeader) as redirect:
            await read(engine)
    assert redirect.value.leader_endpoint == "h:5"


@pytest.mark.parametrize("read", CURRENT_READS)
async def test_R2_leader_that_has_not_noticed_its_replacement_answers_nothing(tmp_path, read):
    async with leading(
        tmp_path, peers=["a2"], eviction_ms=600_000, resign=lambda _: None
    ) as engine:
        await engine.submit(make_command(1))
        with mock.patch("tests.node.driver.alone._answer", return_value=None):  # it is cut off
            reading = asyncio.ensure_future(read(engine))
            await asyncio.sleep(0)
            assert engine.status().serving
            engine.on_election(LeaderSeen(100, "a2", "da2", 100))
            with pytest.raises(OutcomeUnknown):
                await reading


async def test_totals_are_refused_if_the_leaders_ledger_is_unreadable(tmp_path):
    async with leading(tmp_path) as engine:
        with (
            mock.patch.object(Store, "read_interim_totals", side_effect=StoreClosed("closed")),
            pytest.raises(StorageDown),
        ):
            await read_totals(engine)


OLD = newest_format()
NEW = OLD + 1


def record(log_format: int) -> NodeRecord:
    """Build the etcd record of node a2."""
    return NodeRecord("a2", "da2", "a", "h:1", "h:2", 0, "ready", log_format)


async def test_E6_upgraded_leader_writes_the_old_log_format_until_all_nodes_read_the_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(LOG_FORMATS, NEW, "what a later release brings")
    async with leading(tmp_path, peers=("a2",)) as engine:
        await engine.submit(make_command(1))
        assert engine.driver.session is not None
        nodes = engine.driver.session.nodes
        away = "a2 is down, so its supported log format is unknown: start it"
        assert await engine.finish_upgrade() == FinishUpgradeReply(log_format=OLD, refused=away)
        nodes["a2"] = record(OLD)
        old = f"a2 reads log entries up to format {OLD} only: upgrade it"
        assert await engine.finish_upgrade() == FinishUpgradeReply(log_format=OLD, refused=old)
        await engine.submit(make_command(2))
        nodes["a2"] = record(NEW)
        assert await engine.finish_upgrade() == FinishUpgradeReply(log_format=NEW)
        await engine.submit(make_command(3))
        assert await engine.finish_upgrade() == FinishUpgradeReply(log_format=NEW)
    store, recovered = Store.open(tmp_path, node="a1")
    store.close()
    batches = [decode_batch(entry.payload) for entry in recovered.entries if entry.payload]
    assert [batch.log_format for batch in batches] == [OLD, OLD, NEW]


async def test_E6_finish_upgrade_is_refused_if_the_leader_runs_an_outdated_release(
    tmp_path: Path,
) -> None:
    async with leading(tmp_path, peers=("a2",)) as engine:
        assert engine.driver.session is not None
        engine.driver.session.nodes["a2"] = record(NEW)
        reply = await engine.finish_upgrade()
        assert reply.refused == f"a1 reads log entries up to format {OLD} only: upgrade it"


async def test_E6_finish_upgrade_refuses_a_copies_min_above_the_current_copies(
    tmp_path: Path,
) -> None:
    """The required number of copies cannot be raised above what the cluster keeps now."""
    async with leading(tmp_path, peers=("a2",)) as engine:
        assert engine.driver.session is not None
        engine.driver.session.nodes["a2"] = record(OLD)
        reply = await engine.finish_upgrade(copies_min=3)
        assert reply.refused == "2 copies, but 3 required: start more nodes"


async def test_exception_in_a_protocol_step_halts_the_replica_and_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    told: list[Event] = []
    async with leading(tmp_path, on_event=told.append, resign=lambda epoch: None) as engine:
        replica = engine.driver.replica
        step = replica.step

        def broken(input: Input, now: float) -> Output:
            if isinstance(input, Tick):
                raise IndexError("entry 7 is not in memory")
            return step(input, now)

        monkeypatch.setattr(replica, "step", broken)
        engine.driver.process(Tick())
        assert replica.role.role == "halted"
        (halted,) = [event.detail for event in told if event.kind == "halted"]
        assert "internal error: IndexError at Tick: entry 7" in halted
        assert "Traceback" in capsys.readouterr().err
        engine.driver.process(LeaderSeen(0, "", "", 99))  # and it stays so
        assert replica.role.role == "halted"


@pytest.mark.soak(ci=True)
async def test_T10_leader_with_a_hung_disk_answers_until_it_resigns(tmp_path: Path) -> None:
    resigned = asyncio.get_running_loop().create_future()
    async with leading(
        tmp_path, peers=("a2", "a3"), eviction_ms=300, resign=resigned.set_result
    ) as engine:
        state = engine.driver.replica.state
        with held(engine._store._database, "commit"):
            receipt = await engine.submit(make_command(1))
            assert state.durable_index < receipt.index == state.applied
            async with asyncio.timeout(60):
                while not resigned.done():  # applying these must not hide that the disk hangs
                    with suppress(NoQuorum):
                        await engine.submit(make_command(state.commit + 1))
                    await asyncio.sleep(0.02)
            assert resigned.result() == engine.status().epoch


async def test_D4_leader_whose_disk_is_the_quorum_does_not_answer_before_its_fsync(tmp_path):
    async with leading(tmp_path) as engine:
        with held(engine._store._database, "set_high_water") as record:
            selling = engine.submit(make_command(1))
            await asyncio.to_thread(record.await_call)
            assert (selling.done(), engine._store.inquire(make_command(1).key)) == (False, None)
        assert (await selling).index == engine.driver.replica.state.durable_index


async def test_follower_reports_a_write_only_after_it_has_applied_its_backlog(tmp_path):
    async with leading(tmp_path) as engine:
        driver, state = engine.driver, engine.driver.replica.state
        last, epoch = state.log.last, state.promised + 1
        entries = tuple(log(8, commands=100, epoch=epoch, after=last))
        applied_at_ack = asyncio.get_running_loop().create_future()
        driver._send = lambda node, ack: applied_at_ack.set_result(state.applied)
        with mock.patch.object(driver._unapplied, "run"):  # as if applying were slow
            append = Append(epoch, 1, last.index, last.epoch, last.hash, entries, entries[-1].index)
            driver.receive(ReplicaId("a2", "d"), [append])
            await asyncio.to_thread(until, lambda: driver._held_reports)
            assert driver.is_catching_up
        assert await applied_at_ack == entries[-1].index
        assert not driver.is_catching_up


@pytest.mark.parametrize(
    ("is_member", "is_catching_up", "is_sampled"),
    [(True, False, True), (False, False, False), (True, True, False)],
)
async def test_age_of_a_pending_write_is_no_disk_time_during_a_catch_up(
    tmp_path, is_member, is_catching_up, is_sampled
):
    async with leading(tmp_path) as engine:
        health, state = engine.health, engine.driver.replica.state
        health._sample_disk()  # the commits so far
        health._driver = SimpleNamespace(
            is_catching_up=is_catching_up, now_ms=lambda: state.disk_done_at + 400
        )
        health._state = replace(state, writes_issued=state.writes_issued + 1)
        if not is_member:
            health._state.configuration = state.configuration.with_set("a", {ReplicaId("a2", "d")})
        assert health._sample_disk() == (pytest.approx(400) if is_sampled else None)
