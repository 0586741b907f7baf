"""A cluster in memory, for running the real commands while etcd's requests fail.

Only the edges are replaced: etcd's two clients, the nodes' RPCs and the processes. The nodes follow
etcd at once. Waiting takes no real time.
"""

import time
from contextlib import nullcontext
from enum import Enum, auto
from types import SimpleNamespace

from msgspec.structs import replace

from coordinator.configuration import Configuration, ReplicaId
from coordinator.etcd.admin import EtcdAdmin
from coordinator.keyvalue import (
    Delete,
    EtcdRequestError,
    Get,
    OutcomeUnknown,
    Put,
    Unavailable,
    Unchanged,
)
from coordinator.records import EventRecord, Keys, LeaderRecord, NodeRecord
from coordinator.runtime.clocks import wall_ms
from deploy.clusters import etcd_client, etcd_health, patience
from deploy.clusters.etcd_health import Health
from deploy.clusters.node_client import Control, PeerStatus, StatusPoll
from deploy.local.processes import ProcessCluster
from kessai_wire import control_pb2 as pb
from loadtest.verification.simulator.hosts.etcd_state import Keyspace
from node.ledger.commands import newest_format
from node.ledger.windows import Windows, encode_windows
from tests.deploy.small import status

FAILED_REQUEST_S = 2.0


class Fault(Enum):
    """How one request fails."""

    NOT_SENT = auto()
    NO_REPLY = auto()
    """It commits, but the reply is lost."""
    LATE = auto()
    """It commits just after the next request."""
    AFTER_COMMAND = auto()
    """It commits once the command has ended."""


class Sequel(Enum):
    """What follows the failed request."""

    RECOVERY = auto()
    OUTAGE = auto()
    CTRL_C = auto()


class FakeEtcd:
    """Both of etcd's clients. The request with the number `fails_at` fails with `fault`."""

    def __init__(self, topology):
        self.state = Keyspace(())
        self.learners = {member.peers: False for member in topology.etcd}
        self._ids = list(self.learners)
        self.are_writes = []
        """For each request so far, whether it was a write."""
        self.fails_at, self.fault, self.sequel = 0, Fault.NOT_SENT, Sequel.RECOVERY
        self.is_away = self.has_failed_for_good = False
        self.waited_s = 0.0
        self._delayed = []

    def request(self, apply, *, is_write=False):
        """Return what `apply` returns, unless this request fails."""
        self.are_writes.append(is_write)
        is_hit = len(self.are_writes) == self.fails_at
        if not (is_hit or self.is_away):
            result = apply()
            if self.fault is Fault.LATE:
                self.deliver_delayed()
            return result
        self.waited_s += FAILED_REQUEST_S
        is_sent = is_hit and is_write and self.fault is not Fault.NOT_SENT
        if is_sent and self.fault is Fault.NO_REPLY:
            apply()
        elif is_sent:
            self._delayed.append(apply)
        if is_hit and self.sequel is Sequel.CTRL_C:
            raise KeyboardInterrupt
        if is_hit and self.sequel is Sequel.OUTAGE:
            self.is_away = self.has_failed_for_good = True
        raise (OutcomeUnknown if is_sent else Unavailable)("etcd: timed out")

    def deliver_delayed(self):
        while self._delayed:
            self._delayed.pop()()

    def get(self, key):
        return self.state.transact((), [Get(key)]).found.get(key)

    def set(self, key, value):
        self.state.transact((), [Put(key, value)])

    async def transact(self, guards, then, otherwise=()):
        is_write = not all(isinstance(each, Get) for each in (*then, *otherwise))
        return self.request(lambda: self.state.transact(guards, then, otherwise), is_write=is_write)

    async def list(self, prefix):
        return self.request(lambda: self.state.list(prefix))

    def note_revision(self, revision):
        """There is no earlier etcd to avoid."""

    async def find_superseded(self, within_s):
        return ()

    async def close(self):
        """There is no connection."""

    def administer(self, stub, method, request, done=""):
        """Answer a call of `EtcdAdmin`, which reports every timeout as `Unavailable`."""
        is_write = method in ("MemberAdd", "MemberPromote", "MemberRemove")
        try:
            return self.request(lambda: self._administer(method, request), is_write=is_write)
        except OutcomeUnknown as problem:
            raise Unavailable(str(problem)) from problem

    def _administer(self, method, request):
        by_id = {self._ids.index(peers): peers for peers in self.learners}
        if method == "MemberAdd":
            peers = request.peerURLs[0].partition("//")[2]
            if peers not in self.learners:  # it gets a new id
                self._ids = [*("" if each == peers else each for each in self._ids), peers]
                self.learners[peers] = request.isLearner
        elif method == "MemberPromote":
            self.learners[by_id[request.ID]] = False
        elif method == "MemberRemove":
            self.learners.pop(by_id.get(request.ID), None)
        members = [
            SimpleNamespace(ID=self._ids.index(at), name=at, peerURLs=[f"//{at}"], isLearner=learns)
            for at, learns in self.learners.items()
        ]
        header = SimpleNamespace(revision=1, member_id=1)
        return SimpleNamespace(members=members, header=header, leader=0)


class FakeCluster:
    """A healthy cluster whose leader is a1. `ledger` lists what the leader was asked to commit."""

    def __init__(self, topology):
        self.topology, self.keys = topology, Keys(topology.cluster)
        self.etcd = FakeEtcd(topology)
        self.running = set(topology.programs)
        self.process_changes, self.ledger = [], []
        self.windows = encode_windows(Windows(0, ()))
        self.skew_ms = 0
        in_sync = {
            site.name: frozenset(ReplicaId(node.name, f"d{node.name}") for node in site.nodes)
            for site in topology.sites
        }
        configuration = Configuration("c1", "a", in_sync, 2, log_format=newest_format())
        self.etcd.set(self.keys.configuration, configuration.to_json())
        self.etcd.set(self.keys.leader, _leader_record("a1"))
        for node in topology.nodes:
            self.register(node.name)

    def register(self, name, **fields):
        (node,) = (each for each in self.topology.nodes if each.name == name)
        record = NodeRecord(name, f"d{name}", name[0], node.terminals, node.peers, 0, "", **fields)
        self.etcd.set(self.keys.node(name), record.to_json())

    @property
    def configuration(self):
        stored = self.etcd.get(self.keys.configuration)
        return stored and Configuration.from_json(stored.value)

    def configure(self, **changes):
        self.etcd.set(self.keys.configuration, replace(self.configuration, **changes).to_json())

    def events(self):
        stored = self.etcd.state.list(self.keys.events).pairs
        return sorted(EventRecord.from_json(each.value).kind for each in stored)

    def statuses(self):
        configuration, key = self.configuration, self.etcd.get(self.keys.leader)
        shared, leader = {"active_site": "", "in_sync": (), "leader": ""}, ""
        if configuration:
            active, standby = configuration.active_site, configuration.standby_site
            leader = (key and LeaderRecord.from_json(key.value).node) or f"{active}1"
            shared = {
                "leader": leader,
                "active_site": active,
                "in_sync": tuple(sorted(map(str, configuration.in_sync[active]))),
                "standby_in_sync": tuple(sorted(map(str, configuration.in_sync[standby]))),
                "copies_min": configuration.copies_min,
                "log_format": configuration.log_format,
                "log_format_max": newest_format(),
                "configuration_revision": self.etcd.get(self.keys.configuration).mod_revision,
                "mode": "in sync",
            }
        names = self.topology.terminal_endpoints
        found = dict.fromkeys(names)
        for name in self.running.intersection(names):
            peers = tuple(PeerStatus(each, f"d{each}", True, 0, 0) for each in names)
            role = "leader" if name == leader else "follower"
            found[name] = status(name, role, peers=peers, **shared)
        return found

    def move_leader(self, successor):
        """Do what a leader does for a handover or switchover: write once, and give up."""
        stored = self.etcd.get(self.keys.configuration)
        guards = [
            Unchanged(each.key, each.mod_revision)
            for each in (stored, self.etcd.get(self.keys.leader))
        ]
        moved = replace(self.configuration, active_site=successor[0])
        writes = [
            Put(stored.key, moved.to_json()),
            Put(self.keys.leader, _leader_record(successor)),
        ]
        try:
            self.etcd.request(lambda: self.etcd.state.transact(guards, writes), is_write=True)
        except EtcdRequestError:
            self.etcd.waited_s += 0.5  # it has resumed by the time that anyone looks
        return pb.MoveReply(started=True, target=successor)

    def replace_windows(self, windows):
        self.windows = windows
        self.ledger.append("windows")
        return self.read_windows()

    def read_windows(self):
        return pb.WindowsReply(now_ms=wall_ms() + self.skew_ms, windows=self.windows)

    def commit(self, what, reply):
        self.ledger.append(what)
        return reply

    def start(self, cluster, names=()):
        for name in set(names or self.topology.programs) - self.running:
            self.running.add(name)
            self.process_changes.append(f"start {name}")
        if not names:
            cluster._await_serving(1)

    def stop(self, names=()):
        for name in self.running.intersection(names or self.topology.programs):
            self.running.remove(name)
            self.process_changes.append(f"stop {name}")

    def remove_leader_key(self):
        self.etcd.state.transact((), [Delete(self.keys.leader)])


def _leader_record(node):
    return LeaderRecord(node, f"d{node}", node[0], "", "nonce").to_json()


def install(monkeypatch, current):
    """Send the commands' requests to the `FakeCluster` that `current` returns."""
    real_monotonic = time.monotonic

    def sleep(seconds):
        current().etcd.waited_s += seconds

    def status_of(control, timeout_s=1.0):
        endpoints = current().topology.control_endpoints
        (name,) = (name for name, at in endpoints.items() if at == control.endpoint)
        return current().statuses()[name]

    def connect(control, endpoint):
        control.endpoint, control._channel = endpoint, SimpleNamespace(close=nullcontext)

    def check_member(client, *_, **__):
        (name,) = (each.name for each in current().topology.etcd if each.client == client)
        return Health(responds=True) if name in current().running else Health("refused")

    fence = {"promised": True, "last_epoch": 5, "last_index": 91, "commit_index": 90}
    replacements = {
        time: {"sleep": sleep, "monotonic": lambda: real_monotonic() + current().etcd.waited_s},
        patience: {"RETRY_DELAY_S": 0},
        etcd_client: {"connect": lambda *_: current().etcd},
        etcd_health: {"diagnose": check_member, "health": check_member},
        EtcdAdmin: {"_call": lambda _, *call, **done: current().etcd.administer(*call, **done)},
        StatusPoll: {"ask": lambda *_: current().statuses()},
        Control: {
            "__init__": connect,
            "status": status_of,
            "handover": lambda _, target: current().move_leader(target),
            "switch_site": lambda _, site: current().move_leader(f"{site}1"),
            "fence": lambda node, *_, **__: pb.FenceReply(disk_id=node.status().disk_id, **fence),
            "since": lambda *_, **__: [],
            "windows": lambda _: current().read_windows(),
            "replace_windows": lambda _, windows: current().replace_windows(windows),
            "correct_time": lambda _: current().commit("time", pb.CorrectTimeReply()),
            "finish_upgrade": lambda _: current().commit("upgrade", pb.FinishUpgradeReply()),
            "set_copies_min": lambda _, copies_min: current().configure(copies_min=copies_min),
            "read_rows": lambda *_: {},
            "update_registry": lambda _, part: current().commit("registry", ""),
            "decide_held": lambda _, action, *more: current().commit(action, [True]),
        },
        ProcessCluster: {
            "running": lambda _: tuple(sorted(current().running)),
            "start": lambda cluster, names=(), **_: current().start(cluster, names),
            "stop": lambda _, names=(), **__: current().stop(names),
            "replace_disk": lambda _, name: current().process_changes.append(f"empty {name}"),
            "become": lambda cluster, topology: cluster._set_topology(topology),
            "choose_etcd": lambda *_: None,
            "recorded_id": lambda _: "",
            "record_id": lambda *_: None,
        },
    }
    for owner, attributes in replacements.items():
        for name, replacement in attributes.items():
            monkeypatch.setattr(owner, name, replacement)
