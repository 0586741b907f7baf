"""A ledger behind the real RPCs, with the real archiver and a folder as its target."""

from contextlib import contextmanager
from itertools import islice
from unittest.mock import Mock, patch

import grpc.aio
import pytest
from msgspec.structs import astuple

from deploy.backup import archiver
from deploy.backup.archiver import Archiver
from deploy.backup.repository import Repository
from deploy.backup.target import open_target
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import node_status
from deploy.operations.alarms import alarms
from deploy.topology import Endpoint, Retention, load
from kessai_wire.control_pb2 import NodeStatus
from node.api import control, retention
from node.ledger.commands import POLICY_FORMAT, Service, Type
from node.ledger.horizon import Calendar
from node.ledger.retention import decode_order
from node.ledger.retention_policy import Policy
from node.ledger.tables import Table, decode_record
from node.storage.export import record_fields
from tests.compatibility.command_line import kessai
from tests.node.ledger.harness import approved
from tests.node.ledger.retained_days import DAY_MS
from tests.node.ledger.test_retention import Ageing

ANY_DATES = astuple(Calendar())
"""As a test calendar, it lets the horizon pass the last date on which the ledger has traded."""

CREDIT = Service.CREDIT
_TOPOLOGY = """
cluster = "test"
active_site = "a"
copies_min = 1
tls = "off"
retention = {{ days = {days}, records_per_s = 1000000000 }}
etcd = [{{ name = "e1", place = "a", client = "127.0.0.1:7401", peers = "127.0.0.1:7501" }}]
[[sites]]
name = "a"
[[sites.nodes]]
name = "a1"
peers = "{peers}"
terminals = "127.0.0.1:7101"
metrics = "127.0.0.1:7301"
"""


class Cluster(Ageing):
    """One node that answers as those on PostgreSQL do. The archiver shares its clock."""

    def __init__(self, harness):
        super().__init__()
        self.harness, self.cluster_id = harness, "c1"
        self.on_deletion = lambda: None
        self.record_action = Mock()

    def status(self):
        status = NodeStatus(node="a1", role="writer", serving=True, log_format=self.log_format)
        status.cluster_id = self.cluster_id
        retention.add_horizon(status, self.horizon)
        return status

    async def read_range(self, table, after, end, limit):
        return dict(islice((row for row in self.storage.scan(table) if after < row[0] < end), 30))

    async def submit(self, command):
        if decode_order(command.memo).groups:
            self.on_deletion()
        return self.apply(command)[0]

    def handlers(self):
        return [control.build_handler(self), retention.build_handler(self, True)]

    async def serve(self):
        self.server = grpc.aio.server(handlers=self.handlers())
        port = self.server.add_insecure_port("127.0.0.1:0")
        await self.server.start()
        self.endpoints = {"a1": Endpoint(f"127.0.0.1:{port}")}

    def order(self, **fields):
        return super().order(**{"policy": self.horizon.policy} | fields)

    def new_archiver(self, days=35, accepted=0, url=None, calendar=()):
        made = self.harness
        repository = Repository(open_target(str(url))) if url else made.repository
        shared = "test", self.endpoints, repository, made.encryptor
        settings = Retention(days, 10**9, calendar)
        return Archiver(*shared, settings, made.log, made.root / "scratch", accepted)

    def archiver(self, days=35, accepted=0):
        """Return an archiver, after an operator has turned retention on."""
        if self.log_format >= POLICY_FORMAT and not self.horizon.policy:
            self.order(policy=Policy(days, self.harness.url), is_confirmed=True)
        return self.new_archiver(days, accepted, calendar=ANY_DATES)

    def topology_file(self, days=35):
        """Write a topology whose only node is this one."""
        file = self.harness.root / "test.toml"
        file.write_text(_TOPOLOGY.format(peers=self.endpoints["a1"].address, days=days))
        return file

    def set_policy(self, days=35, url=None, options=("--yes", "--json")):
        url = url or self.harness.url
        with patch("deploy.cli.backup_archive.record_result", self.record_action):
            return kessai("backup", "archive", "set", url, "-t", self.topology_file(days), *options)

    def alarms(self):
        """Return the messages of retention's alarms, by kind."""
        status = self.status()
        status.MergeFrom(NodeStatus(role="leader", site="a", active_site="a"))
        cluster = ClusterStatus(
            load(self.topology_file()), {"a1": node_status(status)}, at_ms=self.now_ms
        )
        return {each.kind: each.sentence for each in alarms(cluster) if "retention" in each.kind}

    def trade(self, dates=1):
        """Settle a sale, a partial refund of it and a close on each date. Returns the sales."""
        sales = []
        for _ in range(dates):
            sales.append(approved(self.do(CREDIT, Type.SALE)).key)
            approved(self.do(CREDIT, Type.REFUND, 300, of=sales[-1]))
            self.close()
            self.now_ms += DAY_MS
        return sales

    def age(self, dates=1):
        """Trade on some dates, which then all become too old."""
        sales = self.trade(dates)
        self.now_ms += 35 * DAY_MS
        return sales

    def records(self):
        rows = self.storage.scan(Table.RECORD)
        return {key: record_fields(decode_record(row)) for key, row in rows}

    def stored(self):
        return sorted(self.harness.folder.glob("archive/dates/*/*"))

    def read(self, command, *arguments):
        key = () if command == "list" else ("-i", self.harness.key)
        return kessai("backup", "archive", command, self.harness.url, *arguments, *key)


@contextmanager
def serving(made, monkeypatch):
    harness = made.harness
    monkeypatch.setattr("deploy.cli.backup_archive.CLUSTERS", harness.root / "clusters")
    monkeypatch.setattr(archiver, "wall_ms", lambda: made.now_ms)
    monkeypatch.setattr(archiver, "_RETRY_S", 0.01)
    monkeypatch.setattr("deploy.cli.backup_archive.STATE", harness.root)
    harness._run(made.serve())
    try:
        yield made
    finally:
        harness._run(made.server.stop(None))
    assert not list(harness.root.glob("*/archive-*"))


@pytest.fixture
def cluster(harness, monkeypatch):
    with serving(Cluster(harness), monkeypatch) as made:
        yield made
