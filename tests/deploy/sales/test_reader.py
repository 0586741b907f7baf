"""How a node finds a merchant's records, and how current they are."""

import asyncio
from contextlib import closing
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from psycopg.conninfo import make_conninfo

from node.api import sales as api
from node.ledger.commands import Service, Type
from node.ledger.tables import business_date_of
from node.postgres import move, schema
from node.postgres.errors import DatabaseError
from node.postgres.record_source import export_selection
from node.postgres.sales import open_day
from node.storage import sales
from node.storage.selection import Selection
from tests.deploy.local.test_migrations import FIRST, SECOND, unpack
from tests.deploy.sales.harness import open_harness
from tests.node.driver import alone
from tests.node.driver.test_windows import put
from tests.node.ledger.harness import LedgerHarness
from tests.node.postgres.nodes import CLUSTER, require_standby, serving, sql
from tests.node.postgres.test_move import replicas
from tests.node.storage.parts import STAMP_MS, fetched, opened, settled_and_flushed
from tests.postgres_server import PostgresServer
from tests.waiting import LIMIT_S, until


@pytest.fixture(params=[0, sales._CATCH_UP_ROWS], ids=["rescanning", "catching-up"])
def discovery(request, monkeypatch):
    monkeypatch.setattr(sales, "_CATCH_UP_ROWS", request.param)
    monkeypatch.setattr(sales, "_BATCH_ROWS", 2)


@pytest.fixture
def batches(monkeypatch):
    monkeypatch.setattr(sales, "_query_batch", query := Mock(wraps=sales._query_batch))
    return query.call_args_list


def day_cursors(batches):
    return [call.kwargs["after"] for call in batches if "day" in call.kwargs]


def scans_in_a_read(reader, batches):
    batches.clear()
    with reader.open_day("M1", 20261123):
        return day_cursors(batches).count("")


@pytest.mark.soak(ci=True)
def test_merchant_terminals_are_discovered_as_they_appear_or_change_owner(tmp_path, discovery):
    """The sales site finds a merchant's new terminals, and follows those that change merchant."""
    with open_harness(tmp_path) as harness:
        assert harness.rows() == []
        assert harness.run(put(harness.engine)) == ""  # a record without a terminal
        keys = [harness.pay(1, terminal_id=name).key for name in ("T", "T-1", "T0", "-")]
        assert {row["key"].lstrip("'") for row in harness.rows()} == set(keys)
        for merchant in ("M2", "M3", "M4"):
            harness.pay(1, merchant_id=merchant)
            harness.close(merchant)
        harness.submit(*(harness.command(1, terminal_id="T") for _ in range(600)))
        assert len(harness.rows(merchant="M3")) == 1
        assert len(harness.rows()) == 604


def booked_by(release, folder):
    """Unpacks a release's data, and returns its cluster id and the records that moved value."""
    found = [each["reply"] for each in unpack(release, folder) if each["reply"].get("found")]
    store, _, recovered = opened(folder / "data/a1")
    records = [store.inquire(each["reply"]["idempotency_key"]) for each in found]
    store.close()
    return recovered.meta.cluster_id, [each for each in records if each.close_number]


def assert_shown(harness, booked):
    shown = {
        row["key"]: int(row["amount"])
        for merchant, day in {(r.merchant, business_date_of(r.receipt.key)) for r in booked}
        for row in harness.rows(f"day={day}", merchant)
    }
    assert len(booked) >= 20
    assert [shown[each.receipt.key] for each in booked] == [each.amount_minor for each in booked]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("release", [FIRST, SECOND])
def test_sales_stored_by_an_earlier_release_appear_on_the_sales_site(
    tmp_path, monkeypatch, discovery, release
):
    cluster_id, booked = booked_by(release, tmp_path)
    monkeypatch.setattr(alone, "CLUSTER", cluster_id)
    with open_harness(tmp_path / "data") as harness:
        assert_shown(harness, booked)


@pytest.mark.soak(ci=True)
def test_sales_stored_by_an_earlier_release_appear_after_a_move_to_postgres(
    tmp_path, empty_database
):
    _, booked = booked_by(SECOND, tmp_path)
    move.import_ledger(*replicas(tmp_path / "data"), empty_database, CLUSTER)
    with open_harness(tmp_path, empty_database) as harness:
        assert_shown(harness, booked)


@pytest.mark.soak(ci=True)
def test_sales_as_of_time_equals_the_snapshot_time_after_a_replica_installs_a_snapshot(tmp_path):
    """After a replica installs a snapshot, its sales data is dated by that snapshot."""
    ahead, _, _ = settled_and_flushed(tmp_path / "ahead", 3)
    behind, listener, _ = settled_and_flushed(tmp_path / "behind", 1)
    with closing(ahead), closing(behind):
        behind.install(*fetched(behind, ahead.make_snapshot().result(LIMIT_S), number=2))
        listener.until(lambda heard: heard.number == 2)
        with sales.SalesReader(behind).open_day("M1", 20261123) as day:
            assert day.as_of_ms == STAMP_MS + 3


def test_terminals_are_scanned_again_after_a_replica_installs_a_snapshot(tmp_path, batches):
    """The sales reader rebuilds its cached terminal list after the replica loads a snapshot."""
    ahead, _, _ = settled_and_flushed(tmp_path / "ahead", 3)
    behind, listener, _ = settled_and_flushed(tmp_path / "behind", 1)
    reader = sales.SalesReader(behind)
    with closing(ahead), closing(behind):
        assert [scans_in_a_read(reader, batches) for _ in range(2)] == [1, 0]
        behind.install(*fetched(behind, ahead.make_snapshot().result(LIMIT_S), number=2))
        listener.until(lambda heard: heard.number == 2)
        assert [scans_in_a_read(reader, batches) for _ in range(2)] == [1, 0]


def test_scanned_date_is_not_scanned_again_after_the_log_is_pruned(tmp_path, batches):
    """Payments that settle during a long scan let the node prune its log past the scan's view."""
    store, _, _ = settled_and_flushed(tmp_path, 3)

    def open_pruned_view():
        view, as_of_ms = store.open_view().result(LIMIT_S)
        meta = replace(view.meta, prune_index=view.meta.applied_index + 1)
        return Mock(result=lambda: (replace(view, meta=meta), as_of_ms))

    reader = sales.SalesReader(Mock(wraps=store, open_view=open_pruned_view))
    with closing(store):
        assert [scans_in_a_read(reader, batches) for _ in range(2)] == [1, 0]


@pytest.mark.soak(ci=True)
def test_scan_that_outlasts_a_request_is_continued_by_its_retries(tmp_path, monkeypatch, batches):
    """Each request scans one batch here, and payments arrive before and behind the scan."""
    monkeypatch.setattr(sales, "_BATCH_ROWS", 10)
    monkeypatch.setattr(sales, "_CATCH_UP_ROWS", 0)
    monkeypatch.setattr(sales, "_SLICE_S", 0)
    monkeypatch.setattr(api, "_SCAN_LIMIT_S", 0)
    with open_harness(tmp_path) as harness:
        keys = {harness.pay(1, terminal_id=f"T{number}").key for number in range(10, 50)}
        for terminal in ("A", "Z"):
            assert harness.get("/sales.csv").status_code == 503
            keys.add(harness.pay(1, terminal_id=terminal).key)
        assert len(day_cursors(batches)) == 2  # the site did not ask again within a request
        monkeypatch.setattr(api, "_SCAN_LIMIT_S", LIMIT_S)
        assert {row["key"] for row in harness.rows()} == keys
    assert day_cursors(batches).count("") == 1


@pytest.mark.soak
def test_postgres_standby_that_is_behind_is_read_only_without_a_primary_and_is_marked(tmp_path):
    """Sales come from a lagging PostgreSQL standby, flagged stale, only if the primary is down."""
    with PostgresServer(tmp_path) as primary:
        schema.initialise(primary.dsn(), CLUSTER)
        primary.execute(
            f"CREATE USER reader PASSWORD '{primary.password}' "
            "IN ROLE pg_read_all_data, pg_read_all_stats"
        )
        standby = primary.add_standby("s2")
        both = {"host": "127.0.0.1,127.0.0.1", "port": f"{primary.port},{standby.port}"}

        def port_read():
            dsn = primary.dsn(user="reader")
            with open_day(make_conninfo(dsn, **both), dsn, "M1", 20261123) as day:
                return day.ledger._connection.info.port, day.may_be_behind

        def export():
            wanted = Selection(has_messages=True, dates=[20261123], times=[(0, 1)])
            dsn = primary.dsn()
            return list(export_selection(make_conninfo(dsn, **both), dsn, wanted, "a1"))

        until(lambda: port_read() == (standby.port, False), "the standby is current")
        assert '"end"' in export()[-1][0]
        standby.execute("SELECT pg_wal_replay_pause()")
        until(lambda: standby.execute("SELECT 1 WHERE pg_get_wal_replay_pause_state() = 'paused'"))
        primary.execute("CREATE TABLE unreplayed ()")
        assert port_read() == (primary.port, False)
        standby.execute("SELECT pg_wal_replay_resume()")
        standby.configure(primary_conninfo="")
        until(lambda: not standby.execute("TABLE pg_stat_wal_receiver"), "it disconnects")
        assert port_read() == (primary.port, False)
        primary.stop()
        assert port_read() == (standby.port, True)
        with pytest.raises(DatabaseError, match="may be behind"):
            export()


@pytest.mark.soak(ci=True)
async def test_deposed_primary_and_its_standby_are_never_read_as_current(tmp_path):
    """After a promotion, the old primary still accepts connections, and feeds its other standby."""
    with PostgresServer(tmp_path) as deposed:
        schema.initialise(deposed.dsn(), CLUSTER)
        promoted, follower = deposed.add_standby("s2"), deposed.add_standby("s3")
        require_standby(deposed, promoted.name)
        promoted.promote()
        # The abandoned timeline gets far ahead, so that its position alone looks current.
        sql(deposed.dsn(), "CREATE TABLE filler AS SELECT generate_series(1, 100000)")
        until(lambda: follower.execute("SELECT 1 FROM pg_tables WHERE tablename = 'filler'"))
        ports = f"{promoted.port},{deposed.port},{follower.port}"
        dsn = make_conninfo(deposed.dsn(), host="127.0.0.1,127.0.0.1,127.0.0.1", port=ports)

        async with serving(dsn) as node:
            sale = await node.submit(LedgerHarness().command(Service.CREDIT, Type.SALE))

            def read_day():
                with node.open_sales_day("SHOP-1", business_date_of(sale.key)) as day:
                    return [key for key, _ in day.records], day.may_be_behind

            assert await asyncio.to_thread(read_day) == ([sale.key], False)
            chunks = node.export_selection(Selection(keys=[sale.key]))
            assert sale.key in "".join([line async for chunk in chunks for line in chunk])
            follower.stop()
            assert await asyncio.to_thread(read_day) == ([sale.key], False)
            promoted.stop()
            assert await asyncio.to_thread(read_day) == ([], True)
