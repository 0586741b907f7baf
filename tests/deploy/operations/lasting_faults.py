"""Leaves one fault in a cluster under light load for a minute, and records the alarms.

`python -m tests.deploy.operations.lasting_faults FOLDER TOPOLOGY FAULT` does that on real
processes, where FAULT is a drill's step in JSON, and writes FOLDER/alarms.json.
"""

import datetime
import sys
from dataclasses import replace
from functools import partial
from itertools import permutations
from pathlib import Path

import msgspec

from coordinator.event_log import read_events
from deploy.clusters.directory import directory
from deploy.clusters.etcd_health import Health
from deploy.clusters.interface import TERMINALS
from deploy.clusters.node_client import is_in_sync, node_status
from deploy.clusters.roles import within
from deploy.local.kinds import choose
from deploy.local.open import enter, opened
from deploy.operations.alarms import alarms
from deploy.operations.alarms.causes import group_alarms
from deploy.operations.redundancy import lost_redundancy
from deploy.topology import find
from kessai_wire import control_pb2
from loadtest.client.request import JST, date_of
from loadtest.drills.control.nemesis import Nemesis
from loadtest.drills.control.terminal_ids import DRILL_TAG
from loadtest.drills.faults import FAULTS
from loadtest.evidence.events import EventLog
from loadtest.load.generator import Generator
from loadtest.load.plan import LoadPlan
from loadtest.runs.watch import ClusterObserver
from node.transport.link_meter import PROBE_INTERVAL_MS, SETTLE_MS, LinkMeter
from tests.loadtest.verification.simulator.cluster import CLUSTER, SimulatedCluster

FAULT_S = 60
POLL_S = 5


class Poll(msgspec.Struct):
    """The alarms, as (kind, subject, message), and the subjects of lost redundancy at one time.

    `causes` are the (kind, subject, runbook) of the alarms that `status` does not fold, in order.
    """

    at_s: float
    leader: str
    alarms: list[tuple[str, str, str]]
    lost: list[str]
    causes: list[tuple[str, str, str]]
    in_sync: list[str]


class Record(msgspec.Struct):
    """What a fault was aimed at, the processes within that, and what each poll found."""

    target: str
    processes: list[str]
    polls: list[Poll]


def parse_fault(step):
    return msgspec.convert(step, FAULTS[step["do"]])


def observe(cluster, fault):
    """Wait for a cluster without alarms, then inject `fault` and poll for `FAULT_S`."""
    cluster.sleep(SETTLE_MS / 1000 + 1)
    assert cluster.wait(lambda: not alarms(cluster.view()), 60, 1), alarms(cluster.view())
    log = EventLog(clock=cluster.now_ms)
    nemesis = Nemesis(cluster, ClusterObserver(cluster, log), log)
    names = nemesis.find(fault.targets)
    nemesis.inject(fault)
    began_ms, polls = cluster.now_ms(), []
    while not polls or polls[-1].at_s < FAULT_S:
        cluster.sleep(POLL_S)
        status = cluster.view()
        raised = [(each.kind, each.about, each.sentence) for each in alarms(status)]
        lost = [name for name, is_missing in lost_redundancy(status).items() if is_missing]
        leader = status.leader.node if status.leader else ""
        causes = [
            (each.cause.kind, each.cause.about, each.runbook) for each in group_alarms(status)
        ]
        in_sync = [name for name in status.statuses if is_in_sync(status.statuses, name)]
        at_s = (cluster.now_ms() - began_ms) / 1000
        polls.append(Poll(at_s, leader, raised, lost, causes, in_sync))
    processes = frozenset().union(*(within(name, cluster.topology) for name in names))
    return Record(names[0], sorted(processes), polls), nemesis


class MeteredCluster(SimulatedCluster):
    """A simulated cluster whose status has the links, events and etcd checks of a real one.

    The simulator has no TCP. Here the real `LinkMeter` gets what TCP would tell it: a connection
    needs both directions, is refused by a host without the process, and outlasts a pause.
    """

    def start(self, *names, **options):
        super().start(*names, **options)
        if not names:
            pairs = permutations(self.world.nodes, 2)
            self._meters = {pair: LinkMeter(self.now_ms()) for pair in pairs}
            self._ping_ages_ms = dict.fromkeys(self._meters, 0.0)
            self._ping()

    def _ping(self):
        network, now = self.world.network, self.now_ms()
        self.world.timeline.after(PROBE_INTERVAL_MS, self._ping)
        for (source, peer), meter in self._meters.items():
            ways = ((source, peer), (peer, source))
            if not self.world.nodes[source].up:  # it will start with new meters
                self._meters[source, peer] = LinkMeter(now + PROBE_INTERVAL_MS)
            elif not network.cut.isdisjoint(ways):
                meter.mark_disconnected()
            elif not self.world.nodes[peer].up:
                meter.mark_disconnected()
                meter.failure = "refused"
            elif self.is_paused(peer):
                self._ping_ages_ms[source, peer] += PROBE_INTERVAL_MS
            else:
                took_ms = sum(network.special.get(way, network.profile).min_ms for way in ways)
                meter.mark_connected(now)
                meter.record_round_trip(took_ms, now)

    def view(self):
        status = super().view()
        statuses = {
            name: node and replace(node, links=self._links_of(name))
            for name, node in status.statuses.items()
        }
        checks = {name: self._check_etcd(name, ok) for name, ok in status.etcd.items()}
        events = self._read_events() if status.records else ()
        return replace(status, statuses=statuses, events=events).with_etcd_health(checks)

    def _read_events(self):
        operator = self.world.operator
        etcd = self.world.etcd_client(operator.name, operator.loop)
        return tuple(self._run_in_process(operator.loop, lambda: read_events(etcd, CLUSTER)))

    def _links_of(self, name):
        found = (
            meter.status(peer, 0, self._ping_ages_ms[source, peer], self.now_ms())
            for (source, peer), meter in self._meters.items()
            if source == name
        )
        return node_status(control_pb2.NodeStatus(links=filter(None, found))).links

    def _check_etcd(self, name, is_healthy):
        if name not in self.running():
            return Health("Connection refused")
        if self.is_paused(name):
            return Health("timed out")
        awake = self._etcd_up - self._etcd_paused - {name}
        peers = frozenset(peer for peer in awake if self._can_communicate(name, peer))
        return Health("" if is_healthy else "RAFT NO LEADER", responds=True, id=name, peers=peers)


def observe_simulated(topology, fault):
    with MeteredCluster(find(topology), 1, terminals=2, rate=4.0) as cluster:
        cluster.start()
        return observe(cluster, fault)[0]


def observe_real(folder, name, fault):
    topology, kind = find(name), choose("the fault", fault.needs)
    enter(kind, fault.needs, print, [topology])
    with opened(kind, topology, folder / "cluster", needs=fault.needs) as cluster:
        cluster.start()
        plan = LoadPlan(
            run="alarms",
            nodes=directory(cluster.topology),
            history=str(folder / "history.ndjson"),
            rate=20,
            terminals=60 if topology.acquirers else 10,
            seed=1,
            tag=DRILL_TAG,
            business_date=date_of(datetime.datetime.now(JST)),
            duration_s=600,
            drain_s=1,
        )
        with Generator(plan, folder, lambda _: None, partial(cluster.command_on, TERMINALS)):
            record, nemesis = observe(cluster, fault)
            (folder / "alarms.json").write_bytes(msgspec.json.encode(record))
            nemesis.heal_all_ignoring_errors()


if __name__ == "__main__":
    observe_real(Path(sys.argv[1]), sys.argv[2], parse_fault(msgspec.json.decode(sys.argv[3])))
