"""Migrations, the `payments` table, and databases that a node must refuse."""

import re
from contextlib import closing
from datetime import UTC, date, datetime
from pathlib import Path

import pytest

from deploy.state import PROJECT
from node.engine import AuditUnavailable
from node.ledger.commands import Service, Type
from node.postgres import schema, snapshot
from node.postgres.batch import Work
from node.postgres.errors import DatabaseError
from tests.node.ledger.harness import LedgerHarness, approved
from tests.node.postgres.nodes import CLUSTER, serving, sql, writer

FIXTURES = Path(__file__).parent / "fixtures"
SALE = LedgerHarness().command(Service.CREDIT, Type.SALE)
LAYOUT = """
SELECT concat_ws(' ', table_name, column_name, ordinal_position, data_type, collation_name)
FROM information_schema.columns WHERE table_schema = 'kessai'
UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = 'kessai' ORDER BY 1
"""


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("version", range(1, len(schema.MIGRATIONS) + 1))
async def test_a_dump_of_every_schema_version_migrates_and_serves(database, version):
    layout, dump = sql(database, LAYOUT), (FIXTURES / f"schema-{version}.sql").read_text()
    sql(database, f"DROP SCHEMA kessai CASCADE; {dump}")
    schema.initialise(database, CLUSTER)
    assert sql(database, LAYOUT) == layout
    report = snapshot.audit(database)
    assert report.problem == ""
    assert f"-- Ledger digest: {report.ledger_digest.hex()}" in dump
    async with serving(database) as node:
        assert (await node.submit(SALE)).replayed
        refund = LedgerHarness().command(Service.CREDIT, Type.REFUND, 1, of=SALE.key, stan=99)
        assert approved(await node.submit(refund)).index > report.index


async def test_schema_migration_is_atomic_and_runs_once(database, tmp_path, monkeypatch):
    cluster_id, file = schema.initialise(database, CLUSTER), tmp_path / "next.sql"
    monkeypatch.setattr(schema, "MIGRATIONS", [*schema.MIGRATIONS, file])
    file.write_text("ALTER TABLE payments ADD note text; SELECT 1/0")
    with pytest.raises(DatabaseError, match="division by zero"):
        schema.initialise(database, CLUSTER)
    with pytest.raises(DatabaseError, match="`kessai init` to migrate"):
        await writer(database).commit(Work())
    file.write_text("ALTER TABLE payments ADD note text")
    assert {schema.initialise(database, CLUSTER) for _ in range(2)} == {cluster_id}
    monkeypatch.undo()
    with pytest.raises(DatabaseError, match="upgrade Kessai"):
        schema.initialise(database, CLUSTER)


async def test_idle_admin_transaction_loses_the_ledger_lock(database):
    """A stalled admin command cannot block payments by holding the ledger lock forever."""
    timeout = "idle_in_transaction_session_timeout"
    with (  # noqa: PT012 (the commit at the end of the block fails)
        closing(writer(database)) as node,
        pytest.raises(DatabaseError),
        schema.exclusive_transaction(database) as frozen,
    ):
        assert frozen.execute(f"SHOW {timeout}").fetchone() == ("10s",)
        frozen.execute(f"SET LOCAL {timeout} = 50")
        done = await node.commit(Work([SALE]))
    approved(*done.answers)


async def test_batch_queries_use_index_scans_on_growing_tables(database):
    """The queries that run for each payment batch use index scans, never sequential scans.

    `writer` grows too: it keeps the pages that it filled while an old snapshot was open.
    """
    with closing(writer(database)) as node:
        await node.commit(Work([SALE]))
        for call in (b"read_position(false)", b"read_rows('[]', '{}')"):
            (plan,) = await node._session.execute(b"EXPLAIN (FORMAT JSON) EXECUTE " + call)
            assert b"Index Scan" in plan
            assert b"Seq Scan" not in plan


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("UPDATE kessai.meta SET schema_version = 99", "schema version 99"),
        ("UPDATE kessai.meta SET log_format = 99", "log format 99"),
        ("UPDATE kessai.meta SET cluster = 'osaka'", "belongs to cluster 'osaka'"),
        ("DELETE FROM kessai.meta", "no schema version"),
        ("UPDATE kessai.writer SET batch_index = 1000", "batch_index is behind"),
        ("DROP SCHEMA kessai CASCADE", "does not exist|kessai init"),
        ("INSERT INTO kessai.ledger VALUES ('total', 'T1', 'x')", "row is damaged"),
    ],
)
async def test_unusable_database_reports_the_same_cause_after_reconnecting(database, change, named):
    """Once the database is unusable, two successive commits fail with the same stated cause."""
    node = writer(database)
    await node.commit(Work())
    sql(database, change)
    for _ in range(2):
        with pytest.raises(DatabaseError, match=named):
            await node.commit(Work([SALE]))


async def test_payments_table_mirrors_the_ledger_records(database):
    """The SQL `payments` table shows a sale, its refund and a daily close with the right values."""
    harness = LedgerHarness()
    async with serving(database) as node:
        sale = await node.submit(harness.command(Service.CREDIT, Type.SALE))
        await node.submit(harness.command(Service.CREDIT, Type.REFUND, 300, of=sale.key))
        await node.submit(harness.command(0, Type.CLOSE))
    first, second, close = sql(database, "SELECT * FROM kessai.payments ORDER BY rrn")
    assert first[:-1] == (
        *(sale.key, "SHOP-1", "T1", date(2026, 11, 23), "CREDIT", None, "SALE", "REFUNDED", "00"),
        *(1000, 1000, 300, None, sale.rrn, datetime.fromtimestamp(sale.settled_at_ms / 1000, UTC)),
    )
    assert second[6:13] == ("REFUND", "DONE", "00", 300, 0, 0, sale.key)
    assert close[4:7] == (None, None, "CLOSE")
    (example,) = re.findall(r"```sql\n(SELECT[^`]+)", (PROJECT / "docs/postgres.md").read_text())
    assert sql(database, example) == [("CREDIT", 700)]


async def test_an_audit_detects_edited_and_deleted_payments(database):
    async with serving(database) as node:
        await node.submit(SALE)
        with pytest.raises(AuditUnavailable):
            await node.audit(1)
    assert snapshot.audit(database).problem == ""
    sql(database, "UPDATE kessai.payments SET amount_minor = 1")
    assert f"{SALE.key}: amount_minor" in snapshot.audit(database).problem
    sql(database, "DELETE FROM kessai.payments")
    assert "total T1" in snapshot.audit(database).problem
