"""Collects the ledger evidence of the PostgreSQL engine.

All nodes read one primary, so exports from several nodes would compare a database with itself.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from deploy.clusters.database import DatabaseStatus
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, NodeStatus
from deploy.topology import Topology
from loadtest.evidence.ledger import ExportSource, Meta
from loadtest.runs.exports import LineFilter, export_ledgers, read_whole_ledger
from loadtest.runs.run_export import RunExport, create_header, export_rows, try_reading
from loadtest.runs.run_rows import RunKeys, RunRows
from loadtest.runs.watch import POLL_INTERVAL_S, DrillFailed
from node.postgres.errors import DatabaseError
lazy from node.postgres import connection, snapshot  # needs an extra

_REPLAY_TIMEOUT_S: Final = 60.0


def export_database(
    folder: Path, cluster: Cluster, node: NodeStatus, select: LineFilter, run: RunExport | None
) -> tuple[str, ...]:
    """Export the PostgreSQL ledgers to `ledger-NAME.ndjson` files, and return the names.

    With a `run`, only its rows are read. Raises `DrillFailed`.
    A local Patroni cluster is exported from its primary and each synchronous standby. Kessai does
    not know the standbys of a user's database, so that is exported once, through `node`.
    """
    topology = cluster.topology
    if topology.patroni:
        names = _list_servers(topology, node)
        try:
            _export_servers(folder, cluster, names, select, run.keys if run else None)
        except DatabaseError as problem:
            raise DrillFailed(str(problem)) from problem
        return names
    endpoints = {node.node: topology.control_endpoints[node.node]}
    errors = export_ledgers(
        folder,
        endpoints,
        lambda lines: _add_source_to_header(select(lines), "database"),
        run.read if run else read_whole_ledger,
    )
    if errors:
        raise DrillFailed(errors[node.node])
    return (node.node,)


def try_database(topology: Topology, node: NodeStatus) -> None:
    """Connect to whatever `export_database` reads. Raises `ControlError` and `DatabaseError`."""
    if not topology.patroni:
        with Control(topology.control_endpoints[node.node]) as control:
            try_reading(control, has_log=False)
        return
    dsns = {each.name: topology.local_dsn(each) for each in topology.database_servers}
    for name in _list_servers(topology, node):
        list(_read_run(dsns[name], name, RunKeys((), ())))


def _list_servers(topology: Topology, node: NodeStatus) -> tuple[str, ...]:
    """Return the names of the primary and its synchronous standbys."""
    database = DatabaseStatus.of(topology, node, {})
    return (database.primary, *database.synchronous)


def _read_run(dsn: str, name: str, keys: RunKeys) -> Iterator[str]:
    """Yield the export of a run's rows, from one snapshot of a database server."""
    with connection.connect(dsn, primary=False) as server:
        server.execute(connection.USE_INDEX_ORDER)
        with snapshot.snapshot_on(server) as view:
            meta = create_header(name, view.meta.cluster_id, view.index)
            yield from export_rows(meta, RunRows(view.read_range, keys))


def _export_servers(
    folder: Path, cluster: Cluster, names: tuple[str, ...], select: LineFilter, keys: RunKeys | None
) -> None:
    """Export the ledger of each database server. `names` begins with the primary."""
    topology = cluster.topology
    dsns = {each.name: topology.local_dsn(each) for each in topology.database_servers}

    def query(name: str, statement: bytes, *arguments: object) -> object:
        """Run a query on one server, and return its single value."""
        with connection.connect(dsns[name], primary=False) as server:
            return server.execute(statement, arguments).fetchall()[0][0]

    end = query(names[0], b"SELECT pg_current_wal_flush_lsn()")

    def have_standbys_replayed() -> bool:
        """Whether every standby has replayed the primary's WAL up to the export position."""
        return all(query(name, b"SELECT pg_last_wal_replay_lsn() >= %s", end) for name in names[1:])

    if not cluster.wait(have_standbys_replayed, _REPLAY_TIMEOUT_S, POLL_INTERVAL_S):
        raise DrillFailed(f"the synchronous standbys did not replay the WAL up to {end}")
    for name in names:
        read = _read_run(dsns[name], name, keys) if keys else snapshot.export(dsns[name], name)
        lines = _add_source_to_header(select(read), "database-server")
        with (folder / f"ledger-{name}.ndjson").open("w", encoding="utf-8") as file:
            file.writelines(f"{line}\n" for line in lines)


def _add_source_to_header(lines: Iterable[str], source: ExportSource) -> Iterator[str]:
    """Yield a ledger export's lines, with the source added to the header line."""
    for number, line in enumerate(lines):
        if number:
            yield line
            continue
        meta = msgspec.json.decode(line, type=Meta)
        yield msgspec.json.encode(msgspec.structs.replace(meta, source=source)).decode()
