"""Injects and repairs a drill's faults on a cluster's hosts, through their fault agent."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Final

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.interface import Ability, Cut, Delay, Impairment, Loss, NotAble
from deploy.hosts.agent.delay import DelayRule
from deploy.hosts.agent.fault import DELAY, NETWORK
from deploy.hosts.agent.firewall import DropRule
from deploy.hosts.agent.node_faults import CLOCK, DISK, NodeFault
from deploy.hosts.agent_client import AgentClient
from deploy.hosts.network import by_host, delay_rules, delayed_link, drop_rules
from deploy.hosts.probes import clock_offset_ms, ip_addresses
from deploy.hosts.ssh import on_each
from deploy.local import observe
from deploy.topology import Host, Topology
from node.storage.faults import DiskFault, hit_marker

_NEWER_FAULTS: Final = (Ability.CLOCK, Ability.DELAY, Ability.DISK_FAULTS)
_CLOCK_TOLERANCE_S: Final = 0.5  # a host's own offset is known only to within an SSH round trip

_Rules = dict[Host, list[DropRule | DelayRule]]


class FaultInjector(AgentClient):
    """The part of `SshCluster` that injects faults. Hosts repair each after `repair_after_s`."""

    def __init__(self, topology: Topology, repair_after_s: float) -> None:
        super().__init__(topology)
        self.repair_after_s = repair_after_s
        self._faulted: set[Host] = set()
        self._addresses: dict[Host, list[str]] = {}
        self._counters: dict[Impairment, int] = {}
        self._rules: dict[str, _Rules] = {}  # by the name of the fault
        self._disk_markers: dict[str, str] = {}  # what a node logs once its disk is slow
        self._host_offsets_ms: dict[str, int] = {}  # of each node's host, before its clock fault

    def require_drills_allowed(self) -> None:
        """Raises `ClusterError` naming each host that is unreachable or forbids drills.

        From then on, only the `fault` program needs sudo, and a stop repairs itself too.
        """
        self._drilling = True
        self._states(self.topology.hosts)

    def kill(self, names: Iterable[str]) -> None:
        """Kills the processes, and keeps them down until they are repaired."""
        self._inject_fault("kill", list(names))

    def pause(self, names: Iterable[str]) -> None:
        """Suspends the processes until they are repaired."""
        self._inject_fault("pause", list(names))

    def resume(self, names: Iterable[str]) -> None:
        """Resumes suspended processes."""
        self._for_names("fault", ["repair"], list(names))

    def unsupported_faults(self) -> dict[Ability, str]:
        """Maps each kind of fault that some host cannot inject to that host's name and reason."""

        def fetch(host: Host) -> dict[str, str]:
            """Fetches one host's unsupported faults. An older agent has none of the newer ones."""
            try:
                return dict(self._call(host, "fault", "unsupported"))
            except ClusterError as problem:
                if "invalid choice" not in str(problem):
                    raise
                return dict.fromkeys(_NEWER_FAULTS, "its kessai package is too old: upgrade it")

        return {
            Ability(kind): f"{host.name}: {reason}"
            for host, reasons in on_each(self.topology.hosts, fetch).items()
            for kind, reason in reasons.items()
        }

    def set_disk(self, node: str, fault: DiskFault | None) -> None:
        """Delays a node's durable writes; None ends that. Raises `NotAble` for other faults."""
        if fault is None:
            self._call(self._host(node), "fault", "repair", DISK.name_for(node))
        elif fault == DiskFault(slow_sync_ms=fault.slow_sync_ms):
            self._disk_markers[node] = hit_marker(self._impair_node(DISK, node, fault.slow_sync_ms))
        else:
            raise NotAble("a disk on a host can be made slow, but not full or failing")

    def disk_fault_hit(self, node: str) -> bool:
        """Whether the node's log shows that the latest disk fault has delayed a write."""
        marker = self._disk_markers.get(node)
        return marker is not None and marker.encode() in self.read_log(node)

    def set_clock(self, node: str, offset_s: int) -> None:
        """Shifts the wall clock of a node's process. The host's clock is not changed."""
        if offset_s:
            self._host_offsets_ms[node] = clock_offset_ms(self._ssh, self._host(node))
            self._impair_node(CLOCK, node, offset_s)
        else:
            self._call(self._host(node), "fault", "repair", CLOCK.name_for(node))

    def clock_is_offset(self, node: str, offset_s: int) -> bool:
        """Whether a node reports a time that differs from its host's by `offset_s`."""
        expected_s = offset_s + self._host_offsets_ms.get(node, 0) / 1000
        return observe.clock_is_offset(self._status_poll(), node, expected_s, _CLOCK_TOLERANCE_S)

    def _impair_node(self, kind: NodeFault, node: str, value: int) -> int:
        """Injects a disk or clock fault, and returns the mtime of its file on the host."""
        host = self._host(node)
        self._faulted.add(host)
        return int(self._call(host, "fault", kind.kind, self._fault_ttl, str(value), node))

    def set_network(self, wrong: Collection[Impairment]) -> None:
        """Replaces the network faults, contacting only the hosts whose rules change."""
        drops: _Rules = {}
        delays: _Rules = {}
        delays_ms: dict[Cut, float] = {}
        if wrong and not self._addresses:
            probe = partial(ip_addresses, self._ssh, self.topology)
            self._addresses = on_each(self.topology.hosts, probe)
        for each in wrong:
            if isinstance(each, Delay):
                link = delayed_link(each)
                delays_ms[link] = delays_ms.get(link, 0) + each.delay_ms
            elif isinstance(each, Cut | Loss):
                for host, drop in drop_rules(
                    self.topology, self._addresses, each, self._counter_of(each)
                ):
                    drops.setdefault(host, []).append(drop)
            else:
                self._lacks(each.needs)
        for link, delay_ms in delays_ms.items():
            counter = self._counter_of(link)
            for host, rule in delay_rules(self.topology, self._addresses, link, delay_ms, counter):
                delays.setdefault(host, []).append(rule)
        self._apply_rules(NETWORK, drops)
        self._apply_rules(DELAY, delays)

    def _counter_of(self, impairment: Impairment) -> int:
        """Returns the id of the packet counter for a network fault, assigning one if it is new."""
        return self._counters.setdefault(impairment, len(self._counters))

    def _apply_rules(self, fault: str, rules: _Rules) -> None:
        """Replaces the hosts' drop rules (`NETWORK`) or delay rules (`DELAY`)."""
        installed = self._rules.setdefault(fault, {})

        def apply(host: Host) -> None:
            """Installs one host's rules, or removes them if it needs none."""
            installed[host] = []  # unknown, so that a failed call is repeated or repaired
            if host in rules:
                request = msgspec.json.encode(rules[host])
                self._call(host, "fault", fault.lower(), self._fault_ttl, stdin=request)
                installed[host] = rules[host]
            else:
                self._call(host, "fault", "repair", fault)
                del installed[host]

        self._faulted.update(rules)
        on_each((h for h in self.topology.hosts if rules.get(h) != installed.get(h)), apply)

    def impairment_hit(self, impairment: Impairment) -> bool:
        """Whether any host has dropped or delayed a packet because of this network fault."""
        fault, query = NETWORK, "dropped"
        if isinstance(impairment, Delay):
            fault, query, impairment = DELAY, "delayed", delayed_link(impairment)
        counter = self._counters.get(impairment)
        return any(
            counter in self._call(host, "fault", query)
            for host, rules in self._rules.get(fault, {}).items()
            if any(rule.counter == counter for rule in rules)
        )

    def repair(self) -> dict[str, list[str]]:
        """Ends all faults, whoever injected them. Returns them by host."""
        return self._repair_faults(self.topology.hosts)

    def _repair_faults(self, hosts: Iterable[Host]) -> dict[str, list[str]]:
        """Ends every fault on `hosts`, and returns the faults that were active, by host."""
        repaired = on_each(hosts, lambda host: self._call(host, "fault", "repair"))
        self._faulted, self._rules = set(), {}
        return {host.name: list(map(str.lower, each)) for host, each in repaired.items() if each}

    def _inject_fault(self, action: str, names: Sequence[str]) -> None:
        """Kills, pauses or stops processes through the fault agent, which schedules the repair."""
        self._faulted.update(by_host(self.topology, names))
        if not any(self._for_names("fault", [action, self._fault_ttl], names)) and action != "stop":
            raise ClusterError(f"not running: {', '.join(names)}")

    @property
    def _fault_ttl(self) -> str:
        """The number of seconds until an injected fault is undone automatically, as a string."""
        return str(math.ceil(self.repair_after_s))
