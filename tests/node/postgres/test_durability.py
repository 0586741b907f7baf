"""No answer may rest on a commit that a failover could lose."""

import asyncio
import itertools
import json
from contextlib import closing, contextmanager

import psutil
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.api.errors import rejection_for_engine_error
from node.engine import EngineError, OutcomeUnknown, StorageDown
from node.ledger.commands import Service, Type
from node.postgres import move, schema, snapshot, transfer
from node.postgres.batch import Work
from node.postgres.connection import connect
from node.postgres.durability import ServerSettings, check_durability, parse_standbys
from node.postgres.errors import CommitInDoubt, DatabaseError
from node.postgres.position import Position
from node.settings import Postgres
from tests.node.ledger.harness import LedgerHarness, approved
from tests.node.postgres.nodes import CLUSTER, require_standby, serving, writer
from tests.postgres_server import PostgresServer
from tests.waiting import until_async

SALE = LedgerHarness().command(Service.CREDIT, Type.SALE)
WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.mark.parametrize(
    ("names", "copies_min"),
    [("", 1), ("s2", 2), ('2 (s2,"s-3")', 3), ("ANY 2 (s2, s3)", 2), ("first 1(s2)", 2)],
)
def test_durability_check_accepts_settings_that_wait_for_enough_standbys(names, copies_min):
    server = ServerSettings("on", "on", names)
    check_durability(server, Postgres("", copies_min=copies_min))
    with pytest.raises(DatabaseError, match="at least 3"):
        check_durability(server, Postgres("", copies_min=4))


@pytest.mark.parametrize(
    ("server", "named"),
    [
        (("off", "on", "s2"), "fsync"),
        (("on", "off", "s2"), "full_page_writes"),
        *(
            (("on", "on", names), "synchronous_standby_names")
            for names in ("", "*", '"*"', "s2, s3", "ANY 1 (s2,s3)", "2 (s2, *)")
        ),
    ],
)
def test_unsafe_postgres_setting_is_rejected_unless_durability_is_provider(server, named):
    """PostgreSQL settings that risk data loss are refused, unless the provider ensures safety."""
    with pytest.raises(DatabaseError, match=named):
        check_durability(ServerSettings(*server), Postgres(""))
    check_durability(ServerSettings(*server), Postgres("", "provider"))


@pytest.mark.soak(ci=True)
@settings(derandomize=True, max_examples=50)
@given(st.lists(st.text('a1 ,()"*\n', min_size=1), min_size=1), st.integers(1, 9))
def test_quoted_standby_names_round_trip(names, count):
    listed = ", ".join('"' + name.replace('"', '""') + '"' for name in names)
    assert parse_standbys(listed) == (1, tuple(names))
    assert parse_standbys(f"ANY {count} ({listed})") == (count, tuple(names))


@pytest.mark.parametrize(
    ("database_ms", "node_ms", "stamp_ms"),
    [(60_000, 59_000, 60_000), (0, 60_000, 50_000), (10**9, 60_000, 65_000), (60_000, 0, 50_000)],
)
def test_timestamp_stays_monotonic_and_bounded_if_the_node_or_database_clock_is_wrong(
    database_ms, node_ms, stamp_ms
):
    """A wrong node or database clock moves payment timestamps neither back nor far ahead."""
    assert Position("", "", "", 2, 1, 50_000, database_ms, "").stamp_ms(node_ms) == stamp_ms


@pytest.fixture
def absent_standby(postgres, database, monkeypatch):
    """Commits wait for a standby, as if it had vanished just after the node checked for it."""
    monkeypatch.setattr("node.postgres.writer.check_standbys", lambda *_: None)
    require_standby(postgres, "absent")
    yield
    require_standby(postgres, "")


@pytest.mark.soak(ci=True)
@pytest.mark.usefixtures("absent_standby")
async def test_commit_is_in_doubt_if_a_config_reload_ends_its_wait_for_the_standby(
    postgres, database
):
    """A commit is not acknowledged if turning off synchronous replication ended its wait."""
    with closing(writer(database, copies_min=2)) as node:
        commit = asyncio.create_task(node.commit(Work([SALE])))
        await until_async(lambda: postgres.execute(f"SELECT pid {WAITING}"))
        postgres.configure(synchronous_standby_names="")
        with pytest.raises(CommitInDoubt, match="synchronous_standby_names = ''"):
            await commit


@pytest.mark.soak(ci=True)
@pytest.mark.usefixtures("absent_standby")
async def test_abandoned_commit_keeps_waiting_for_its_standby_and_no_sessions_pile_up(
    postgres, database
):
    """A cancelled commit still waits for the standby; a blocked retry leaves no extra waiter."""
    with closing(writer(database)) as node:
        commit = asyncio.create_task(node.commit(Work([SALE])))
        await until_async(lambda: postgres.execute(f"SELECT pid {WAITING}"))
        commit.cancel()
        await asyncio.wait([commit])
    with pytest.raises(DatabaseError) as caught:
        await writer(database, timeout_ms=200).commit(Work([SALE]))
    assert not isinstance(caught.value, CommitInDoubt)
    await until_async(lambda: not postgres.execute("SELECT 1 FROM pg_locks WHERE NOT granted"))
    assert postgres.execute(f"SELECT count(*) {WAITING}") == [(1,)]
    assert snapshot.audit(database).records == 0


@pytest.mark.soak(ci=True)
@pytest.mark.usefixtures("absent_standby")
async def test_final_dump_fails_if_no_standby_confirms_the_ledgers_retirement(
    postgres, database, tmp_path
):
    """Moving the ledger off PostgreSQL fails unless a standby confirms that it was retired.

    This may be a deposed primary, whose ledger is stale while its successor takes payments.
    """
    file, cancel = tmp_path / "dump", f"SELECT pg_cancel_backend(pid) {WAITING}"
    for _ in range(2):  # the second attempt finds the ledger retired, but only on this server
        dump = asyncio.create_task(
            asyncio.to_thread(move.dump_ledger, database, CLUSTER, file, retire=True)
        )
        await until_async(lambda dump=dump: dump.done() or postgres.execute(cancel))
        with pytest.raises(CommitInDoubt):
            await dump
    assert not file.exists()


@pytest.mark.soak(ci=True)
@pytest.mark.usefixtures("absent_standby")
def test_admin_command_timeout_names_the_standby_that_its_commit_waits_for(
    postgres, database, monkeypatch
):
    monkeypatch.setattr(schema, "WAIT_S", 1)
    for named in ("synchronous_standby_names = 'absent'", "lock timeout: an earlier commit"):
        with pytest.raises(DatabaseError, match=named):
            transfer.reserve(database, CLUSTER)
    assert postgres.execute(f"SELECT count(*) {WAITING}") == [(1,)], "it is never cancelled"


@pytest.fixture(scope="module")
def primary(tmp_path_factory):
    """Start a PostgreSQL primary with the ledger schema."""
    with PostgresServer(tmp_path_factory.mktemp("replicated")) as server:
        schema.initialise(server.dsn(), CLUSTER)
        yield server


@pytest.fixture
def standby(primary, tmp_path):
    """Start a standby that the primary's commits must wait for."""
    server = primary.add_standby(tmp_path.name)
    require_standby(primary, server.name)
    yield server
    server.stop()


@contextmanager
def stalled(server, backend_type):
    """Suspend a PostgreSQL process of the given backend type during the block."""
    query = f"SELECT pid FROM pg_stat_activity WHERE backend_type = '{backend_type}'"
    process = psutil.Process(server.execute(query)[0][0])
    process.suspend()
    try:
        yield
    finally:
        process.resume()


@contextmanager
def commit_gate(server):
    """A session whose lock holds each batch after its last write, before its commit record."""
    server.execute(
        "CREATE FUNCTION kessai.gate() RETURNS trigger LANGUAGE plpgsql "
        "AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';"
        "CREATE CONSTRAINT TRIGGER gate AFTER INSERT OR UPDATE ON kessai.writer "
        "INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION kessai.gate()"
    )
    try:
        with connect(server.dsn()) as gate:
            gate.execute("SELECT pg_advisory_lock(1)")
            yield gate
    finally:
        server.execute("DROP FUNCTION kessai.gate CASCADE")


@pytest.mark.soak(ci=True)
async def test_commit_is_in_doubt_if_the_standby_setting_is_not_yet_in_effect(
    primary, standby, monkeypatch
):
    """A commit is not acknowledged before PostgreSQL really enforces synchronous replication.

    Sessions report the new setting at once, but wait only after the checkpointer has read it.
    """
    monkeypatch.setattr("node.postgres.writer.CONFIRM_DELAYS_S", (0.01,))
    monkeypatch.setattr("node.postgres.writer.check_standbys", lambda *_: None)
    require_standby(primary, "")
    with stalled(primary, "checkpointer"), stalled(standby, "walreceiver"):
        for name in ("absent", standby.name):
            primary.configure(synchronous_standby_names=name)
            with pytest.raises(CommitInDoubt, match=name):
                await writer(primary.dsn(), copies_min=2).commit(Work())


@pytest.mark.soak(ci=True)
async def test_commit_waits_for_a_standby_that_lacks_only_the_commit_record(
    primary, standby, monkeypatch
):
    """Another session's WAL can take the standby beyond a batch's writes, short of its commit."""
    monkeypatch.setattr("node.postgres.writer.CONFIRM_DELAYS_S", itertools.repeat(0.01))
    gated = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
    checks = "SELECT query_start FROM pg_stat_activity WHERE query ^@ 'EXECUTE confirm'"
    require_standby(primary, "")
    node = writer(primary.dsn(), copies_min=2)
    with stalled(primary, "checkpointer"), commit_gate(primary) as gate, closing(node):
        primary.configure(synchronous_standby_names=standby.name)
        commit = asyncio.create_task(node.commit(Work()))
        await until_async(lambda: primary.execute(gated))
        ((lsn,),) = primary.execute("SELECT pg_logical_emit_message(true, 'other', '')::text")
        flushed = f"SELECT 1 FROM pg_stat_replication WHERE flush_lsn >= '{lsn}'"
        await until_async(lambda: primary.execute(flushed))
        with stalled(standby, "walreceiver"):
            gate.execute("SELECT pg_advisory_unlock_all()")
            first = await until_async(lambda: commit.done() or primary.execute(checks))
            await until_async(lambda: commit.done() or primary.execute(checks) != first)
            assert not commit.done()
        await commit


@pytest.mark.soak
async def test_standby_confirms_a_commit_without_later_wal_once_replication_is_synchronous(
    primary, standby
):
    """Once replication is synchronous, the standby check needs no later WAL to pass."""
    reloaded = "SELECT now() > pg_conf_load_time() + '2 s'"
    with closing(writer(primary.dsn(), copies_min=2)) as node:
        await node.commit(Work())
        await until_async(lambda: primary.execute(reloaded) == [(True,)])
        ((early,),) = primary.execute("SELECT (pg_current_wal_flush_lsn() - 1)::text")
        primary.execute("CHECKPOINT")
        ((late,),) = primary.execute("SELECT pg_current_wal_flush_lsn()::text")
        await node.commit(Work())
        for before, reached in ((early, []), (late, [standby.name])):
            (found,) = await node._session.execute(f"EXECUTE confirm('{before}', 'F/0')".encode())
            assert json.loads(found)[1] == reached


@pytest.mark.soak
async def test_an_audit_and_an_export_read_the_server_that_the_node_commits_to(primary, standby):
    """Audits and exports read the PostgreSQL server that takes the payments, not a stale one.

    Two servers accept writes after a promotion, and one of them is stale.
    """
    require_standby(primary, "")
    both = f"host=127.0.0.1,127.0.0.1 port={standby.port},{primary.port}"
    dsn = f"{primary.dsn()} {both} load_balance_hosts=disable"
    async with serving(dsn) as node:
        standby.promote()
        sale = approved(
            await node.submit(LedgerHarness().command(Service.CREDIT, Type.SALE, terminal="C"))
        )
        assert (await node.audit(0)).index == sale.index
        assert sale.key in "".join([line async for chunk in node.export(0) for line in chunk])


@pytest.mark.soak(ci=True)
async def test_node_serves_only_while_it_can_see_its_synchronous_standbys(
    primary, standby, monkeypatch
):
    monkeypatch.setattr("node.postgres.committer.HEARTBEAT_S", 0.05)
    primary.execute(f"CREATE ROLE plain LOGIN PASSWORD '{primary.password}'")
    primary.execute("GRANT pg_read_all_data, pg_write_all_data TO plain")
    sale = LedgerHarness().command(Service.CREDIT, Type.SALE, terminal="PLAIN")
    require_standby(primary, "")
    async with serving(primary.dsn(user="plain")) as node:  # a single server needs no grant
        require_standby(primary, standby.name.upper())
        await until_async(lambda: "GRANT pg_read_all_stats" in node.status().reason)
        assert not node.status().serving
        with pytest.raises(StorageDown):
            await node.submit(sale)
        with closing(writer(primary.dsn(user="plain"), "a2", durability="provider")) as unchecked:
            await unchecked.commit(Work())
        primary.execute("GRANT pg_read_all_stats TO plain")
        await until_async(lambda: node.status().serving)
        approved(await node.submit(sale))


@pytest.mark.soak(ci=True)
async def test_node_stops_serving_until_unsafe_replication_settings_are_fixed(
    primary, standby, monkeypatch
):
    monkeypatch.setattr("node.postgres.committer.HEARTBEAT_S", 0.05)
    async with serving(primary.dsn(), copies_min=2) as node:
        for names in ("", "*", f"ANY 1 ({standby.name}, s3)"):
            primary.configure(synchronous_standby_names=names)
            setting = f"synchronous_standby_names = '{names}'"
            await until_async(lambda setting=setting: setting in node.status().reason)
            assert not node.status().serving
            with pytest.raises(StorageDown):
                await node.submit(SALE)
            require_standby(primary, standby.name)
            await until_async(lambda: node.status().serving)
        approved(await node.submit(SALE))
        assert node.status().database_standbys == [standby.name]
    expected = list(snapshot.export(primary.dsn(), "copy"))
    assert SALE.key in "".join(expected)
    await until_async(lambda: list(snapshot.export(standby.dsn(), "copy")) == expected)
    assert snapshot.audit(standby.dsn()) == snapshot.audit(primary.dsn())


@pytest.mark.soak(ci=True)
async def test_deposed_primary_acknowledges_nothing_even_if_its_commit_is_cancelled(
    primary, standby, monkeypatch
):
    """A replaced PostgreSQL primary approves no payment, even if its wait for a standby ends."""
    monkeypatch.setattr("node.postgres.committer.HEARTBEAT_S", 3600)
    monkeypatch.setattr("node.postgres.writer.check_standbys", lambda *_: None)  # not yet noticed
    kept, lost = (
        LedgerHarness().command(Service.CREDIT, Type.SALE, terminal=name) for name in "AB"
    )
    async with serving(primary.dsn(), "a1") as one, serving(primary.dsn(), "a2") as other:
        before = approved(await one.submit(kept))
        standby.promote()
        require_standby(standby, "")
        payment = one.submit(lost)
        await until_async(lambda: primary.execute(f"SELECT pg_cancel_backend(pid) {WAITING}"))
        with pytest.raises(OutcomeUnknown) as caught:
            await payment
        assert rejection_for_engine_error(caught.value).outcome_unknown
        # The payment is now visible on the old primary, and only there.
        assert (lost.key,) in primary.execute("SELECT key FROM kessai.payments")
        with closing(writer(primary.dsn(), "a3")) as third:  # a retry only reads, yet it must wait
            retry = asyncio.create_task(third.commit(Work([lost])))
            cancel = f"SELECT pg_cancel_backend(pid) {WAITING} AND query LIKE '%''a3''%'"
            await until_async(lambda: retry.done() or primary.execute(cancel))
            with pytest.raises(CommitInDoubt):
                await retry
        other._writer._session._timeout_ms = 300
        answers = await asyncio.gather(
            other.inquire(lost.key), other.read_interim_totals("B", 0), return_exceptions=True
        )
        assert all(isinstance(answer, EngineError) for answer in answers)
    async with serving(standby.dsn()) as node:
        assert (await node.inquire(lost.key)).record is None
        assert (await node.submit(kept)).rrn == before.rrn
        assert approved(await node.submit(lost)).rrn > before.rrn
