"""Runs PostgreSQL engines in the test's process."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psycopg

from node.postgres.ledger import PostgresLedger
from node.postgres.writer import Writer
from node.settings import Limits, Peer, Postgres, Settings
from node.telemetry import Telemetry
from tests.postgres_server import PostgresServer
from tests.waiting import until_async

CLUSTER = "tokyo"
DEFAULTS: dict[str, Any] = {"copies_min": 1, "timeout_ms": 120_000}


def sql(dsn: str, query: Any) -> list[tuple[Any, ...]]:
    """Run a query without waiting for standbys, and return its rows."""
    with psycopg.connect(dsn, autocommit=True, options="-c synchronous_commit=local") as connection:
        cursor = connection.execute(query)
        return cursor.fetchall() if cursor.description else []


def writer(dsn: str, node: str = "a1", folder: Path | None = None, **options: Any) -> Writer:
    """Create a PostgreSQL ledger writer with the test defaults."""
    return Writer(Postgres(dsn, **DEFAULTS | options), CLUSTER, node, folder)


def require_standby(server: PostgresServer, name: str) -> None:
    server.configure(synchronous_standby_names=name)
    server.execute("CHECKPOINT")  # the checkpointer is what publishes the setting to sessions


@asynccontextmanager
async def serving(
    dsn: str,
    node: str = "a1",
    record: Callable[[str, str], None] = lambda kind, detail: None,
    limits: Limits | None = None,
    **options: Any,
) -> AsyncIterator[PostgresLedger]:
    """Node a1 or a2 of a two-node cluster, once it serves."""
    others = tuple(Peer(name, "a", "", "") for name in ("a1", "a2") if name != node)
    settings = Settings(CLUSTER, node, "a", *[""] * 5, (), others, limits=limits or Limits())
    telemetry = Telemetry(
        settings,
        lambda kind, detail: None,
        status=lambda: engine.status(),
        fsyncs=lambda: (0, 0.0),
        etcd_reachable=lambda: False,
        queued=lambda: 0,
        engine_metrics=tuple,
    )
    database = Postgres(dsn, **DEFAULTS | options)
    engine = PostgresLedger(
        settings, database, record, telemetry=telemetry, extend_status=lambda status: None
    )
    task = asyncio.create_task(engine.committer.run())
    try:
        await until_async(lambda: engine.status().serving or (task.done() and task.result()))
        yield engine
    finally:
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled(), task.exception()
