"""The ledger's SQLite tables behave like the in-memory ones, and keep correct tallies."""

from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from node.ledger.tables import DELETED, MemoryStorage, Table
from node.storage import ledger_tables
from node.storage.ledger_tables import LiveRows, PendingRows, ReadRows, WriteRows
from node.storage.schema import Tally, connect, create, row_crc

KEYS = st.sampled_from("abc") | st.text("ab\0é決\U0001f4b4\"'\\", max_size=3)
VALUES = st.just(DELETED) | st.binary(max_size=4)
PUTS = st.dictionaries(KEYS, VALUES, max_size=5)
TABLES = st.sampled_from([Table.RECORD, Table.BALANCE])  # the second is cached
STEP = st.one_of(
    st.tuples(st.just("put"), TABLES, PUTS),
    st.tuples(st.just("range"), TABLES, st.tuples(KEYS, KEYS, st.integers(1, 3))),
    st.tuples(st.just("get"), TABLES, st.lists(KEYS, max_size=5)),
    st.tuples(st.just("scan"), TABLES, st.none()),
    st.tuples(st.just("commit"), st.none(), st.none()),
)


@pytest.fixture
def connection(tmp_path: Path) -> Iterator[apsw.Connection]:
    create(tmp_path / "rows.db", "d1")
    opened = connect(tmp_path / "rows.db", None, 1024)
    yield opened
    opened.close()


@pytest.mark.soak(ci=True)
@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=st.lists(STEP, min_size=8, max_size=20))
def test_sqlite_tables_match_in_memory_tables_under_random_operations(
    connection: apsw.Connection, steps: list[tuple[str, Table, object]]
) -> None:
    connection.execute("DELETE FROM ledger").fetchall()
    disk, memory = WriteRows(connection, {}), MemoryStorage()
    rows = PendingRows(disk)
    for name, table, argument in steps:
        match name, argument:
            case "put", dict():
                rows.put(table, list(argument.items()))
                memory.put(table, list(argument.items()))
            case "get", list():
                expected = memory.get(table, argument)
                assert rows.get(table, argument) == expected
                assert (
                    PendingRows(ReadRows(connection), rows.changes).get(table, argument) == expected
                )
            case "range", (after, end, limit):
                live = LiveRows(connection, rows.changes, lambda: None)
                between = [row for row in memory.scan(table) if after < row[0] < end]
                assert list(live.read_range(table, after, end, limit).items()) == between[:limit]
            case "scan", _:
                assert list(rows.scan(table)) == list(memory.scan(table))
            case _:
                disk.write(rows.changes)
                rows = PendingRows(disk)
    disk.write(rows.changes)
    for table in Table:
        found = list(ReadRows(connection).scan(table))
        assert found == list(memory.scan(table))
        tally = Tally(len(found), sum(row_crc(table, *row) for row in found) % 2**64)
        assert disk.tallies.get(table, Tally()) == tally


@pytest.mark.parametrize("count", [1, 8, 9, 128, 129, 300])
def test_bulk_write_stores_every_row_at_chunk_boundaries(
    connection: apsw.Connection, count: int
) -> None:
    rows = WriteRows(connection, {})
    put = [(f"k{n:04d}", bytes([n % 256])) for n in range(count)]
    rows.write({Table.RECORD: dict(put)})
    assert list(ReadRows(connection).scan(Table.RECORD)) == put
    assert rows.tallies[Table.RECORD].rows == count


def test_read_only_rows_reject_writes(connection: apsw.Connection) -> None:
    with pytest.raises(TypeError):
        ReadRows(connection).put(Table.RECORD, [("k", b"v")])


def test_tally_query_needs_no_temporary_b_tree(connection: apsw.Connection) -> None:
    """The query that counts and checksums ledger rows needs no sort in SQLite.

    Sorting would need temporary space in proportion to the ledger.
    """
    plan = connection.execute(f"EXPLAIN QUERY PLAN {ledger_tables._TALLIES}").fetchall()
    assert "TEMP B-TREE" not in str(plan)
