"""Creates or migrates the schema of a topology's PostgreSQL database."""

from __future__ import annotations

from deploy.clusters import ClusterError
from deploy.topology import Topology
from node.postgres.errors import DatabaseError


def initialise_schema(topology: Topology) -> str:
    """Returns the cluster id. Safe to repeat, also under load. Raises `ClusterError`."""
    from node.postgres import schema  # psycopg is optional

    try:
        return schema.initialise(topology.database_dsn, topology.cluster)
    except DatabaseError as problem:
        raise ClusterError(str(problem)) from problem
