"""Real stores behind the real backup RPC, in this process, with a log that the test dictates."""

import asyncio
import itertools
import json
import threading
from contextlib import closing
from datetime import UTC, datetime
from types import SimpleNamespace

import grpc.aio

from coordinator.runtime.clocks import wall_ms
from deploy.backup import keys
from deploy.backup.repository import Repository
from deploy.backup.service import BackupService, Schedule
from deploy.backup.shipping import LogShipper
from deploy.backup.source import ClusterSource
from deploy.backup.target import open_target
from deploy.topology import Endpoint
from kessai_wire.control_pb2 import NodeStatus
from node.api import control
from node.api.backup import BackupHandler
from node.ledger.commands import encode_batch
from node.replication.log import Entry, chain_hash
from node.storage import Store
from tests.compatibility.command_line import kessai
from tests.node.storage.parts import WAIT_S, RecordingListener, sale, settle

DAY_S = 86_400


class Replica:
    def __init__(self, name, folder):
        self.name = name
        self.store, recovered = Store.open(folder, node=name)
        self.last, self.ear = recovered.end, RecordingListener()
        self.store.start(self.ear)
        self.revoked = {}
        self.facts = {
            "cluster_id": recovered.meta.cluster_id or "c1",
            "in_sync": ["a1/d", "a2/d"],
            "serving": name == "a1",
        }

    def status(self):
        index = self.last.index
        return NodeStatus(
            node=self.name, disk_id="d", commit_index=index, applied_index=index, **self.facts
        )

    async def serve(self):
        self.backups = backups = BackupHandler(
            self.store, self.status, SimpleNamespace(revoked=self.revoked), 2**40
        )
        self.server = grpc.aio.server(handlers=[control.build_handler(self), backups.handler()])
        port = self.server.add_insecure_port("127.0.0.1:0")
        await self.server.start()
        return Endpoint(f"127.0.0.1:{port}")

    def commit(self, payload):
        index = self.last.index + 1
        self.last = Entry(index, 1, payload, chain_hash(self.last.hash, index, 1, payload))
        settle(self.store, self.ear, [self.last], first_number=index)
        self.store.open_snapshot().result(WAIT_S)[1].close()  # waits for the flush

    def digest(self):
        return self.store.audit(0).result(WAIT_S).ledger_digest


class BackupHarness:
    """A leader `a1`, a follower `a2`, a key and a backup target."""

    def __init__(self, root, url=None):
        self.root, self.folder, self.key = root, root / "backup", root / "key.txt"
        self.url = url or str(self.folder)
        self.encryptor = keys.Encryptor([keys.generate(self.key)])
        self.decryptor = keys.Decryptor([self.key])
        self.repository = Repository(open_target(self.url))
        self.events, self.endpoints, self.replicas = [], {}, {}
        self._numbers = itertools.count(1)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self.a1, self.a2 = (self.start(name, root / name) for name in ("a1", "a2"))

    def start(self, name, folder):
        replica = self.replicas[name] = Replica(name, folder)
        self.endpoints[name] = self._run(replica.serve())
        return replica

    def stop(self, *names):
        for name in names:
            replica = self.replicas.pop(name)
            self._run(replica.server.stop(None))
            replica.store.close()
            del self.endpoints[name]  # another test may get the port

    def pay(self, *, on=None, at_ms=None):
        payload = encode_batch(at_ms or wall_ms(), (sale(next(self._numbers)),))
        for replica in on or self.replicas.values():
            replica.commit(payload)

    def revoke(self, holder):
        for replica in self.replicas.values():
            replica.revoked[holder] = datetime.now(UTC)

    def log(self, kind, detail):
        self.events.append(f"{kind}: {detail}")

    def service(self, keep_s=DAY_S, cluster="test"):
        schedule = Schedule(0.05, DAY_S, keep_s)
        return BackupService(
            cluster, self.endpoints, self.repository, self.encryptor, schedule, self.log, self.root
        )

    def ship(self, shipper=None):
        shipper = shipper or LogShipper("test", self.repository, self.encryptor, self.log)
        with closing(ClusterSource(self.endpoints)) as source:
            return shipper.ship(source)

    def command(self, name, *arguments):
        """Runs `verify` or `restore`, which must not crash or leave scratch files."""
        shared = ("-i", self.key, "--scratch", self.root, "--json")
        if name == "restore":
            self.out = self.root / f"out-{next(self._numbers)}"
            shared += ("-t", "one-site-3node", "--out", self.out)
        result = kessai("backup", name, self.url, *shared, *arguments)
        assert not list(self.root.glob("restore-*/"))
        return result.exit_code, json.loads(result.stdout)

    def restored_digest(self, *arguments):
        status, result = self.command("restore", *arguments)
        assert status == 0, result
        replica = Replica("a1", self.out / "a1")
        with closing(replica.store):
            return replica.digest()

    def close(self):
        self.stop(*self.replicas)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(WAIT_S)
