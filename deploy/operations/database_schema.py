"""Creates or migrates the schema of a topology's PostgreSQL database."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from coordinator.runtime.installation import install_advice
from deploy.clusters import ClusterError
from deploy.packages import add_extra
from deploy.topology import Topology
from node.postgres.errors import DatabaseError


def initialise_schema(topology: Topology, reference_base: int = 0) -> str:
    """Creates or migrates the PostgreSQL schema, and returns the cluster id.

    Safe to repeat, also under load. Raises `ClusterError`.
    """
    with using_database():
        from node.postgres import schema

        return schema.initialise(topology.database_dsn, topology.cluster, reference_base)


def has_schema(topology: Topology) -> bool:
    """Whether the database holds a ledger, even an empty one. Raises `ClusterError`."""
    with using_database():
        from node.postgres import schema
        from node.postgres.connection import connect

        with connect(topology.database_dsn) as connection:
            return connection.execute(schema.HAS_META).fetchone() == (True,)


def require_psycopg() -> None:
    """Raises `ClusterError` unless the optional driver is installed, or can be added."""
    add_extra("postgres")
    if find_spec("psycopg") is None:
        raise ClusterError(f"[postgres] needs psycopg: {install_advice('postgres')}")


@contextmanager
def using_database() -> Iterator[None]:
    """Checks that psycopg is installed, and turns database errors in the block into `ClusterError`.

    The block may import `node.postgres`.
    """
    require_psycopg()
    try:
        yield
    except DatabaseError as problem:
        raise ClusterError(str(problem)) from problem
