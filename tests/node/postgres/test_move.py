"""Moving a ledger between the engines."""

import msgspec
import pytest
from google.protobuf.json_format import ParseDict

from coordinator.configuration import Configuration, ReplicaId
from kessai_wire import settlement_pb2 as pb
from node.api import messages
from node.ledger import registry, windows
from node.ledger.admission import RefusalKind
from node.ledger.audit import digest
from node.ledger.commands import Service, Type, newest_format
from node.ledger.references import FAILOVER_GAP, serial_of
from node.ledger.tables import Table
from node.postgres import connection, move, schema, snapshot, transfer
from node.postgres.batch import Work
from node.postgres.binding import LedgerBinding, bind
from node.postgres.errors import DatabaseError
from node.storage import StoreRefused, offline
from node.storage.recovery import Lock
from tests.deploy.local.test_migrations import SECOND, unpack
from tests.node.driver.alone import leading
from tests.node.ledger.harness import LedgerHarness, approved
from tests.node.postgres.nodes import CLUSTER, serving, sql, writer
from tests.node.storage.parts import sale
from tests.node.storage.restoring import restore_disks
from tests.node.storage.test_deletion import ledger_whose_newest_rows_are_old


def replicas(root):
    """The data directories under `root`, and a configuration in which all are in sync."""
    folders = {path.name: path for path in sorted(root.glob("a?"))}
    metas = {name: offline.inspect_disk(path / "disk").meta for name, path in folders.items()}
    members = frozenset(ReplicaId(name, meta.disk_id) for name, meta in metas.items())
    return folders, Configuration(metas["a1"].cluster_id, "a", {"a": members}, log_format=3)


@pytest.fixture
def checks(tmp_path):
    """Unpack a released cluster's data, and return its recorded requests and replies."""
    return unpack(SECOND, tmp_path)


@pytest.fixture
def old(tmp_path, checks):
    """Return the data directories and configuration of the released cluster to import."""
    return replicas(tmp_path / "data")


def digest_of(folder):
    with offline.ledger_at_end_of_log(folder / "disk") as ledger:
        return digest(ledger.rows).hex()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "step",
    [
        pytest.param("transfer._copy", marks=pytest.mark.soak),
        "move.sync_folder",
        pytest.param("transfer.finish", marks=pytest.mark.soak),
    ],
)
async def test_interrupted_import_blocks_commits_until_the_import_is_repeated(
    empty_database, old, checks, monkeypatch, step
):
    """After an interrupted import into PostgreSQL, payments fail until the import is run again."""

    def interrupt(*_):
        raise KeyboardInterrupt

    expected = digest_of(old[0]["a1"])
    with monkeypatch.context() as patch:
        patch.setattr(f"node.postgres.{step}", interrupt)
        with pytest.raises(KeyboardInterrupt):
            move.import_ledger(*old, empty_database, CLUSTER)
    with pytest.raises(DatabaseError, match="unfinished"):
        await writer(empty_database).commit(Work())
    moved = move.import_ledger(*old, empty_database, CLUSTER)
    assert moved.digest == snapshot.audit(empty_database).ledger_digest.hex() == expected
    assert not any((folder / "disk").exists() for folder in old[0].values())

    retries = [each for each in checks if each["rpc"] == "Settle" and "rrn" in each["reply"]]
    assert retries
    (newest_rrn,), *_ = sql(empty_database, "SELECT max(rrn) FROM kessai.payments")
    async with serving(empty_database) as node:
        for each in retries:
            command = messages.settle_command(ParseDict(each["request"], pb.SettleRequest()))
            receipt = await node.submit(command)
            assert (receipt.rrn, receipt.replayed) == (each["reply"]["rrn"], True)
        sale = (await node.inquire("T0001.20261225.000001.0200")).record
        fields = {"of": sale.receipt.key, "merchant": sale.merchant, "token": ""}
        refund = await node.submit(LedgerHarness().command(sale.service, Type.REFUND, **fields))
        assert approved(refund).rrn > newest_rrn


async def test_postgres_import_uses_the_replica_with_the_longest_log(empty_database, tmp_path):
    for name, sales in (("a1", 1), ("a2", 3), ("a3", 2)):
        harness = LedgerHarness()
        async with leading(tmp_path / name, eviction_ms=600_000) as engine:
            for _ in range(sales):
                await engine.submit(harness.command(Service.CREDIT, Type.SALE))
    move.import_ledger(*replicas(tmp_path), empty_database, CLUSTER)
    assert snapshot.audit(empty_database).records == 3


def test_data_directory_is_bound_to_the_imported_ledger(empty_database, old):
    """After an import, a node refuses any database that does not hold its imported ledger."""
    binding = LedgerBinding(old[0]["a1"])
    with pytest.raises(DatabaseError, match="embedded ledger"):
        binding.check(old[1].cluster_id)
    bind(old[0]["a1"], "a ledger that was dumped and restored")
    move.import_ledger(*old, empty_database, CLUSTER)
    with pytest.raises(DatabaseError, match="check the DSN"):
        binding.check("an empty ledger")
    binding.check(old[1].cluster_id)


def test_a_ledger_is_imported_into_postgres_only_once(database, old):
    move.import_ledger(*old, database, CLUSTER)
    with pytest.raises(DatabaseError, match="already holds a ledger"):
        move.import_ledger(*old, database, CLUSTER)
    sql(database, "DROP SCHEMA kessai CASCADE")
    with pytest.raises(StoreRefused, match="already imported"):
        move.import_ledger(*old, database, CLUSTER)


async def test_import_fails_and_can_be_repeated_if_a_failover_loses_the_copy(
    database, old, monkeypatch
):
    """An import fails if PostgreSQL loses the copied rows in a failover, and a rerun succeeds."""
    lose = "TRUNCATE kessai.payments, kessai.ledger, kessai.writer"
    expected, load = digest_of(old[0]["a1"]), transfer.load

    def load_then_fail_over(*arguments):
        ((before,),) = sql(database, "SELECT cluster_id FROM kessai.meta")
        copied = load(*arguments)
        sql(database, f"{lose}; UPDATE kessai.meta SET cluster_id = '{before}'")
        return copied

    with monkeypatch.context() as patch:
        patch.setattr(transfer, "load", load_then_fail_over)
        with pytest.raises(DatabaseError, match="lost the copy"):
            move.import_ledger(*old, database, CLUSTER)
    with pytest.raises(DatabaseError, match="unfinished"):
        await writer(database).commit(Work())
    for disk in [each for folder in old[0].values() for each in folder.glob("imported-*")]:
        disk.rename(disk.with_name("disk"))
    assert move.import_ledger(*old, database, CLUSTER).digest == expected


async def test_merchants_and_window_history_survive_import_and_dump(empty_database, tmp_path):
    """Merchants and past maintenance schedules survive a move to PostgreSQL and back."""
    merchant = registry.Merchant("O'Brien \\ 商店", (registry.Contract(Service.J_DEBIT),))
    part = registry.Part("a", 0, 0, True, {registry.merchant_shard("SHOP-1"): {"SHOP-1": merchant}})
    async with leading(tmp_path / "a1", eviction_ms=600_000) as engine:
        for command in (
            registry.update_command(part),
            windows.schedule_command(windows.Windows(1)),
        ):
            approved(await engine.submit(command))
    expected = digest_of(tmp_path / "a1")
    move.import_ledger(*replicas(tmp_path), empty_database, CLUSTER)
    async with serving(empty_database) as node:
        refused = await node.submit(LedgerHarness().command(Service.CREDIT, Type.SALE))
        assert refused.kind == RefusalKind.NOT_CONTRACTED
        assert await node.read_rows(Table.HISTORY, [windows.revision_key(1)])
    move.dump_ledger(empty_database, CLUSTER, tmp_path / "dump")
    restore_disks(tmp_path / "dump", [tmp_path / "restored"])
    assert digest_of(tmp_path / "restored") == expected


def test_the_horizon_and_the_forward_rows_survive_import_and_dump(empty_database, tmp_path):
    ledger = ledger_whose_newest_rows_are_old(tmp_path / "a1")
    ledger.store.close()
    assert list(ledger.storage.scan(Table.FORWARD))
    move.import_ledger(*replicas(tmp_path), empty_database, CLUSTER)
    move.dump_ledger(empty_database, CLUSTER, tmp_path / "dump")
    restore_disks(tmp_path / "dump", [tmp_path / "restored"])
    assert digest_of(tmp_path / "restored") == digest(ledger.storage).hex()


def test_import_keeps_the_source_disks_if_a_node_runs_or_the_digest_differs(
    database, old, monkeypatch
):
    """An import into PostgreSQL fails, keeping the source, if a node runs or the copy differs."""
    running = Lock(old[0]["a2"])
    with pytest.raises(StoreRefused, match="in use"):
        move.import_ledger(*old, database, CLUSTER)
    running.release()
    monkeypatch.setattr("node.postgres.transfer._copy", lambda *_: None)
    with pytest.raises(DatabaseError, match="digest differs"):
        move.import_ledger(*old, database, CLUSTER)
    assert all((folder / "disk").exists() for folder in old[0].values())


@pytest.mark.soak(ci=True)
async def test_finish_upgrade_raises_the_log_format_only_after_every_node_has_connected(
    database, old
):
    """The log format is upgraded only after every node has connected to PostgreSQL."""
    move.import_ledger(*old, database, CLUSTER)
    async with serving(database, "a1") as node:
        early = await node.finish_upgrade()
        assert (early.log_format, early.refused[:6]) == (3, "a2 has")
        async with serving(database, "a2"):
            assert (await node.finish_upgrade()).log_format == newest_format()


async def test_a_dump_restores_as_the_same_embedded_ledger(database, old, tmp_path):
    """A ledger imported into PostgreSQL, dumped and restored to a local disk is unchanged."""
    imported, file = move.import_ledger(*old, database, CLUSTER), tmp_path / "ledger.dump"
    with pytest.raises(DatabaseError, match="belongs to"):
        move.dump_ledger(database, "osaka", file, retire=True)
    for unusable in (tmp_path / "answers.json", tmp_path / "missing" / "dump"):
        with pytest.raises(StoreRefused):
            move.dump_ledger(database, CLUSTER, unusable, retire=True)
    node = writer(database)
    await node.commit(Work())
    assert move.dump_ledger(database, CLUSTER, file, retire=True) == imported
    with pytest.raises(DatabaseError, match="retired"):
        await node.commit(Work())
    restore_disks(file, [tmp_path / "restored"])
    assert digest_of(tmp_path / "restored") == imported.digest
    assert not list(tmp_path.glob(".dump-*"))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("stale_state", ["ready", pytest.param("retired", marks=pytest.mark.soak)])
def test_dump_that_retires_a_postgres_ledger_never_reads_a_deposed_primary(
    postgres, database, old, tmp_path, monkeypatch, stale_state
):
    """The final dump from PostgreSQL reads only the server on which it retired the ledger.

    Any further connection may reach a deposed primary that is still listed in the DSN.
    """
    imported, deposed = move.import_ledger(*old, database, CLUSTER), postgres.create_database()
    schema.initialise(deposed, CLUSTER)
    sql(deposed, f"UPDATE kessai.meta SET state = '{stale_state}'")
    servers = iter([database])
    monkeypatch.setattr(connection, "with_defaults", lambda *_, **__: next(servers, deposed))
    assert move.dump_ledger(database, CLUSTER, tmp_path / "dump", retire=True) == imported


@pytest.mark.soak(ci=True)
async def test_imported_ledger_issues_reference_numbers_above_a_forced_failovers_gap(database, old):
    """A ledger moved to PostgreSQL does not reuse reference numbers lost in a forced failover."""
    folders, configuration = old
    failed_over = msgspec.structs.replace(configuration, given_up=frozenset({ReplicaId("b1", "d")}))
    move.import_ledger(folders, failed_over, database, CLUSTER)
    async with serving(database) as node:
        receipt = await node.submit(sale(1))
    assert serial_of(receipt.rrn) > FAILOVER_GAP
