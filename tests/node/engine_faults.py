"""The faults of the engine contract tests, implemented once for each engine.

A `Node` runs one engine in the test's process. A `Replicas` is a cluster of real processes.
"""

import asyncio
from contextlib import closing, contextmanager

import apsw
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.local.postgres.cluster import PostgresCluster
from deploy.local.processes import ProcessCluster
from deploy.topology.postgres import Postgres
from node.postgres import writer
from node.settings import Timings
from node.storage import recovery, scrub
from node.storage.pages import PAGE_BYTES
from tests.deploy import small
from tests.node.driver import alone
from tests.node.postgres.nodes import require_standby, serving
from tests.node.storage.parts import DATABASE, flip
from tests.node.storage.restoring import restore_disks
from tests.postgres_server import PostgresServer

_POSTGRES_PAGE_BYTES = 8192


def _damage_text(file, pages, page_bytes, text):
    """Flip one bit in each copy of `text` in these pages, which are numbered from 0."""
    content, needle = file.read_bytes(), text.encode()
    found = [content.find(needle, page * page_bytes, (page + 1) * page_bytes) for page in pages]
    offsets = [offset for offset in found if offset >= 0]
    assert offsets, f"{text} is not in {file}"
    for offset in offsets:
        flip(file, offset)


def _damage_sqlite(folder, tree, text):
    """Corrupt each copy of `text` in the pages of the SQLite table or index `tree`."""
    file = folder / DATABASE
    with closing(apsw.Connection(str(file), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        query = connection.execute("SELECT pageno - 1 FROM dbstat WHERE name = ?", (tree,))
        pages = [page for (page,) in query]
    _damage_text(file, pages, PAGE_BYTES, text)


def _damage_postgres(server, relation, text):
    """Corrupt `text` in a PostgreSQL relation's file, with a restart to empty the buffers."""
    ((path,),) = server.execute(f"SELECT pg_relation_filepath('kessai.{relation}')")
    server.execute("CHECKPOINT")
    server.stop()
    try:
        file = server.data / path
        pages = range(file.stat().st_size // _POSTGRES_PAGE_BYTES)
        _damage_text(file, pages, _POSTGRES_PAGE_BYTES, text)
    finally:
        server.start()


class EmbeddedNode:
    """The node must be stopped for `damage_index` and `restore`."""

    def __init__(self, folder, monkeypatch):
        self._folder, self._monkeypatch, self._offset_ms = folder, monkeypatch, 0

    def start(self):
        return alone.leading(self._folder, lambda: wall_ms() + self._offset_ms, eviction_ms=600_000)

    def set_clock(self, offset_ms):
        self._offset_ms = offset_ms

    def damage_index(self, key):
        # As on a large disk, no scan reaches the page before a request does.
        self._monkeypatch.setattr(recovery, "READ_AT_ONCE_BYTES", 0)
        self._monkeypatch.setattr(scrub.Scanner, "run", lambda scanner: None)
        _damage_sqlite(self._folder, "ledger_key", key)

    async def back_up(self, engine):
        _, file = await asyncio.wrap_future(engine._store.open_snapshot())
        with file:
            (self._folder / "backup").write_bytes(file.read())
        return self._folder / "backup"

    def restore(self, backup):
        self._folder /= "restored"
        self._monkeypatch.setattr(
            alone, "CLUSTER", restore_disks(backup, [self._folder]).cluster_id
        )


class PostgresNode:
    """Like `EmbeddedNode`. It has no data directory, so it remembers nothing across a restart."""

    def __init__(self, server, folder, monkeypatch):
        self._server, self._folder, self._monkeypatch = server, folder, monkeypatch
        self._decode_position = writer._decode_position

    def start(self):
        return serving(self._server.dsn())

    def set_clock(self, offset_ms):
        """Move the database's clock too, as for a node on the primary's host."""

        def decode_position(text):
            position = self._decode_position(text)
            return replace(position, clock_ms=position.clock_ms + offset_ms)

        self._monkeypatch.setattr(writer, "_decode_position", decode_position)
        self._monkeypatch.setattr(writer, "wall_ms", lambda: wall_ms() + offset_ms)

    def damage_index(self, key):
        _damage_postgres(self._server, "payments_pkey", key)

    async def back_up(self, engine):
        return self._server.dump_schema(self._folder / "backup.sql")

    def restore(self, backup):
        self._server.restore_schema(backup)


def _topology(**changes):
    """Return a small topology with one etcd member and timeouts that suit a busy machine."""
    topology = small.topology()
    timings = Timings(suspicion_ms=1000, eviction_ms=2000)  # for a busy machine
    return replace(topology, etcd=topology.etcd[:1], timings=timings, **changes)


class EmbeddedReplicas:
    """Three nodes, of which two must have each payment."""

    def __init__(self, cluster):
        self.cluster = cluster

    @classmethod
    @contextmanager
    def running(cls, folder):
        with ProcessCluster(_topology(), folder, owned=True) as cluster:
            cluster.start()
            small.leading(cluster, lambda leader: len(leader.in_sync) == 3)
            yield cls(cluster)

    def fail_over(self):
        self.cluster.kill([small.leading(self.cluster).node])

    def damage_payment(self, key):
        node = small.leading(self.cluster).node
        self.cluster.stop([node])
        _damage_sqlite(self.cluster.root / "data" / node, "ledger", key)
        self.cluster.start([node])

    def is_damage_reported(self):
        return any(status and status.damaged for status in self.cluster.statuses().values())


class PostgresReplicas:
    """Three nodes, a primary and a synchronous standby."""

    def __init__(self, cluster, primary, standby):
        self.cluster, self._primary, self._standby = cluster, primary, standby

    @classmethod
    @contextmanager
    def running(cls, folder):
        with PostgresServer(folder / "servers") as primary:
            standby = primary.add_standby("s2")
            require_standby(primary, standby.name)
            dsn = f"{primary.dsn()} host=127.0.0.1,127.0.0.1 port={primary.port},{standby.port}"
            topology = _topology(postgres=Postgres(dsn))
            with PostgresCluster(topology, folder / "cluster", owned=True) as cluster:
                cluster.start()
                yield cls(cluster, primary, standby)

    def fail_over(self):
        self._primary.stop()
        self._standby.promote()
        require_standby(self._standby, self._standby.add_standby("s3").name)

    def damage_payment(self, key):
        _damage_postgres(self._primary, "payments", key)

    def is_damage_reported(self):
        statuses = filter(None, self.cluster.statuses().values())
        alarms = [alarm.code for status in statuses for alarm in status.database_alarms]
        return "database-damaged" in alarms
