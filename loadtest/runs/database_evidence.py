"""Collects the ledger evidence of the PostgreSQL engine.

All nodes read one primary, so exports from several nodes would compare a database with itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from deploy.clusters.database import DatabaseStatus
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import NodeStatus
from loadtest.evidence.ledger import ExportSource, Meta
from loadtest.runs.exports import LineFilter, export_ledgers
from loadtest.runs.watch import POLL_INTERVAL_S, DrillFailed
from node.postgres.errors import DatabaseError

_REPLAY_TIMEOUT_S: Final = 60.0


def export_database(
    folder: Path, cluster: Cluster, node: NodeStatus, select: LineFilter
) -> tuple[str, ...]:
    """Export the PostgreSQL ledgers to `ledger-NAME.ndjson` files, and return the names.

    Raises `DrillFailed`.
    A local Patroni cluster is exported from its primary and each synchronous standby. Kessai does
    not know the standbys of a user's database, so that is exported once, through `node`.
    """
    topology = cluster.topology
    if topology.patroni:
        database = DatabaseStatus.of(topology, node, {})
        names = (database.primary, *database.synchronous)
        try:
            _export_servers(folder, cluster, names, select)
        except DatabaseError as problem:
            raise DrillFailed(str(problem)) from problem
        return names
    endpoints = {node.node: topology.control_endpoints[node.node]}
    errors = export_ledgers(
        folder, endpoints, lambda lines: _add_source_to_header(select(lines), "database")
    )
    if errors:
        raise DrillFailed(errors[node.node])
    return (node.node,)


def _export_servers(
    folder: Path, cluster: Cluster, names: tuple[str, ...], select: LineFilter
) -> None:
    """Export the ledger of each database server. `names` begins with the primary."""
    from node.postgres import connection, snapshot  # psycopg is optional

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
        lines = _add_source_to_header(select(snapshot.export(dsns[name], name)), "database-server")
        with (folder / f"ledger-{name}.ndjson").open("w", encoding="utf-8") as file:
            file.writelines(f"{line}\n" for line in lines)


def _add_source_to_header(lines: Iterable[str], source: ExportSource) -> Iterator[str]:
    """Yield a ledger export's lines, with the source added to the header line."""
    for number, line in enumerate(lines):
        if number:
            yield line
            continue
        meta = msgspec.json.decode(line, type=Meta)
        # The digest covers other traffic too, whose batches do not commit in index order.
        digest = meta.chain_hash if meta.run_end_index is None else ""
        yield msgspec.json.encode(
            msgspec.structs.replace(meta, source=source, chain_hash=digest)
        ).decode()
