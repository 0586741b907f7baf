"""Restores, damaged rows, clock jumps, server warnings and ambiguous standbys."""

import asyncio
from contextlib import closing

import pytest

from coordinator.runtime.clocks import wall_ms
from node.engine import StorageDown
from node.ledger.commands import Service, Type
from node.postgres import move
from node.postgres.batch import Work
from node.postgres.clock import LedgerClock
from node.postgres.durability import Safeguards, ServerSettings, check_standbys
from node.postgres.errors import DatabaseError
from node.postgres.numbering import SKIP_MAX
from node.settings import Postgres
from tests.node.ledger.harness import LedgerHarness, approved
from tests.node.postgres.nodes import CLUSTER, serving, sql, writer
from tests.waiting import until_async


def sale(terminal):
    return LedgerHarness().command(Service.CREDIT, Type.SALE, terminal=terminal)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("replaced", [False, True])
async def test_rrn_is_not_reissued_after_a_database_restore(database, replaced):
    """After the database is rolled back, new payments get reference numbers above the lost ones."""
    with closing(writer(database)) as node, closing(writer(database)) as fresh:
        (lost,) = (await node.commit(Work([sale("A")]))).answers
        sql(database, "TRUNCATE kessai.payments, kessai.writer")
        sql(database, "ALTER SEQUENCE kessai.batch_index RESTART")
        (new,) = (await (fresh if replaced else node).commit(Work([sale("B")]))).answers
        assert approved(new).rrn > lost.rrn
        (following,) = (await node.commit(Work([sale("C")]))).answers
    assert following.index < new.index + 10, "the cluster skips only once"
    assert "database-rolled-back" in dict(node.alarms.active())


async def pay(node, terminal):
    """Commit a sale at a terminal, and return its approved receipt."""
    return approved(*(await node.commit(Work([sale(terminal)]))).answers)


async def test_restarted_node_remembers_its_highest_index_after_a_pg_dump_restore(
    postgres, database, tmp_path
):
    """After a database restore, a node uses its local record to avoid old reference numbers.

    The lost history is longer than any skip that is estimated from the backup's age.
    """
    with closing(writer(database, folder=tmp_path)) as node:
        kept = await pay(node, "A")
        backup = postgres.dump_schema(tmp_path / "backup.sql")
        sql(database, f"SELECT setval('kessai.batch_index', {2 * SKIP_MAX})")
        lost = await pay(node, "B")
        for _ in range(2):  # the mark is saved in the background, one write at a time
            await until_async(node._high_water._saving.done)
            await node.commit(Work())
    postgres.restore_schema(backup)
    with closing(writer(database, folder=tmp_path)) as node:
        assert (await pay(node, "C")).rrn > lost.rrn
        assert (await pay(node, "A")).rrn == kept.rrn
    assert "database-rolled-back" in dict(node.alarms.active())


async def test_missing_sequence_grant_raises_an_alarm_and_blocks_payments_only_after_a_restore(
    postgres, database, tmp_path
):
    """Without the right to advance the sequence, a node warns, and stops only after a restore."""
    postgres.execute(
        f"CREATE ROLE cannot_skip LOGIN PASSWORD '{postgres.password}';"
        "GRANT USAGE ON SCHEMA kessai TO cannot_skip;"
        "GRANT SELECT, INSERT, UPDATE ON ALL TABLES IN SCHEMA kessai TO cannot_skip;"
        "GRANT USAGE ON kessai.batch_index TO cannot_skip"
    )
    grant = "GRANT UPDATE ON SEQUENCE kessai.batch_index"
    with closing(writer(f"{database} user=cannot_skip")) as node:
        await pay(node, "A")
        assert grant in dict(node.alarms.active())["database-grant-missing"]
        backup = postgres.dump_schema(tmp_path / "backup.sql")
        lost = await pay(node, "B")
        postgres.restore_schema(backup)
        with pytest.raises(DatabaseError, match=f"went back.*{grant}"):
            await pay(node, "C")
        postgres.execute(f"{grant} TO cannot_skip")
        assert (await pay(node, "C")).rrn > lost.rrn
    assert list(dict(node.alarms.active())) == ["database-rolled-back"]


async def test_damaged_totals_row_fails_only_the_payments_of_that_terminal(database):
    async with serving(database) as node:
        await node.submit(sale("A"))
        sql(database, "UPDATE kessai.ledger SET value = 'x' WHERE tab = 'total'")
        again = LedgerHarness().command(Service.CREDIT, Type.SALE, terminal="A", stan=9)
        calls = [node.submit(each) for each in (sale("B"), again, sale("C"))]
        first, failed, last = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(failed, StorageDown)
        assert approved(first).rrn != approved(last).rrn
        assert node.status().serving
        assert "total A" in node.status().database_alarms[0].message


async def test_final_dump_of_a_damaged_ledger_fails_and_leaves_the_database_serving(
    database, tmp_path
):
    """Moving a corrupt ledger off PostgreSQL fails, writes no file, and payments continue."""
    with closing(writer(database)) as node:
        await node.commit(Work([sale("A")]))
        sql(database, "UPDATE kessai.ledger SET value = 'x' WHERE tab = 'total'")
        with pytest.raises(DatabaseError, match="total A"):
            move.dump_ledger(database, CLUSTER, tmp_path / "dump", retire=True)
        approved(*(await node.commit(Work([sale("B")]))).answers)
    assert not list(tmp_path.iterdir())


async def test_postgres_warning_raises_an_alarm_without_failing_the_commit(database):
    sql(
        database,
        "CREATE FUNCTION kessai.warn() RETURNS trigger LANGUAGE plpgsql "
        "AS $$BEGIN RAISE WARNING 'vacuum'; RETURN NULL; END$$;"
        "CREATE TRIGGER warn AFTER INSERT ON kessai.writer EXECUTE FUNCTION kessai.warn()",
    )
    with closing(writer(database)) as node:
        approved(*(await node.commit(Work([sale("A")]))).answers)
    assert "vacuum" in dict(node.alarms.active())["database-warning"]


@pytest.mark.soak(ci=True)
async def test_immediate_postgres_shutdown_raises_no_warning_alarm(postgres, database):
    with closing(writer(database)) as node:
        await node.commit(Work())
        postgres.stop()
        postgres.start()
        with pytest.raises(DatabaseError):
            await node.commit(Work())
        approved(*(await node.commit(Work([sale("A")]))).answers)
    assert not dict(node.alarms.active())


def test_clock_jump_on_both_node_and_database_is_ignored_with_an_alarm():
    """If node and database clocks jump ten days, ledger time does not, and an alarm is raised."""
    alarms, now_ms, day_ms = [], wall_ms(), 86_400_000
    clock = LedgerClock(alarms.append)
    clock.set_reference(now_ms)
    assert now_ms <= clock.limit(now_ms + 10 * day_ms, now_ms) < now_ms + day_ms
    assert len(alarms) == 1


@pytest.mark.parametrize(("connected", "named"), [([], "not connected"), (["s2", "S2"], "fence")])
def test_synchronous_standby_is_rejected_unless_connected_exactly_once(connected, named):
    """Each synchronous standby name must match exactly one connected PostgreSQL server."""
    server = ServerSettings("on", "on", "s2")
    check_standbys(server, ["s2", "other", "other"], Postgres(""))
    with pytest.raises(DatabaseError, match=named):
        check_standbys(server, connected, Postgres(""))


def test_postgres_check_reports_disabled_checksums_and_a_default_standby_name():
    """The PostgreSQL check flags `data_checksums` being off and a standby with a default name."""
    safe, unsafe = (
        Safeguards("on", "off", "off", "s2", ()),
        Safeguards("off", "off", "off", '"15/main"', ()),
    )
    assert (safe.checksum_problem(), safe.standby_problem()) == ("", "")
    assert "data_checksums" in unsafe.checksum_problem()
    assert "15/main" in unsafe.standby_problem()
