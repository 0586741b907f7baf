"""Gives a node's host its own copy of the files that the database's DSN names."""

from collections.abc import Generator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from deploy.operations.database_schema import using_database
from deploy.topology import Topology
from deploy.topology.postgres import format_dsn

_FILE_OPTIONS: Final = ("passfile", "sslrootcert", "sslcert", "sslkey", "sslcrl")


def relocate_dsn(topology: Topology, folder: Path) -> Generator[tuple[str, bytes], None, Topology]:
    """Yield the PostgreSQL DSN's files to copy to a host, and return a topology that uses them.

    The yielded paths of the copies are relative to `folder`.
    """
    if topology.postgres is None:
        return topology
    with using_database():
        from node.postgres.connection import check_dsn

        options = check_dsn(topology.postgres.dsn)
    for key in _FILE_OPTIONS:
        if options.get(key, "") not in ("", "system"):  # sslrootcert=system names no file
            yield f"postgres/{key}", Path(options[key]).read_bytes()
            options[key] = str(folder / "postgres" / key)
    return replace(topology, postgres=replace(topology.postgres, dsn=format_dsn(options)))
