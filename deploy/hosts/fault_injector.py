"""Injects and repairs a drill's faults on a cluster's hosts, through their fault agent."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from functools import partial

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.interface import Cut, Impairment, Loss
from deploy.hosts.agent.fault import NETWORK
from deploy.hosts.agent.firewall import DropRule
from deploy.hosts.agent_client import AgentClient
from deploy.hosts.network import by_host, drop_rules
from deploy.hosts.probes import ip_addresses
from deploy.hosts.ssh import on_each
from deploy.topology import Host, Topology


class FaultInjector(AgentClient):
    """The part of `SshCluster` that injects faults. Hosts repair each after `repair_after_s`."""

    def __init__(self, topology: Topology, repair_after_s: float) -> None:
        super().__init__(topology)
        self.repair_after_s = repair_after_s
        self._faulted: set[Host] = set()
        self._addresses: dict[Host, list[str]] = {}
        self._counters: dict[Impairment, int] = {}
        self._rules: dict[Host, list[DropRule]] = {}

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

    def set_network(self, wrong: Collection[Impairment]) -> None:
        """Replaces the network faults, contacting only the hosts whose rules change."""
        rules: dict[Host, list[DropRule]] = {}
        for each in wrong:
            if not isinstance(each, Cut | Loss):
                self._lacks(each.needs)
            probe = partial(ip_addresses, self._ssh, self.topology)
            self._addresses = self._addresses or on_each(self.topology.hosts, probe)
            counter = self._counters.setdefault(each, len(self._counters))
            for host, rule in drop_rules(self.topology, self._addresses, each, counter):
                rules.setdefault(host, []).append(rule)

        def apply(host: Host) -> None:
            """Installs one host's drop rules, or removes them if it needs none."""
            self._rules[host] = []  # unknown, so that a failed call is repeated or repaired
            if host in rules:
                request = msgspec.json.encode(rules[host])
                self._call(host, "fault", "network", self._fault_ttl, stdin=request)
                self._rules[host] = rules[host]
            else:
                self._call(host, "fault", "repair", NETWORK)
                del self._rules[host]

        self._faulted.update(rules)
        on_each((h for h in self.topology.hosts if rules.get(h) != self._rules.get(h)), apply)

    def impairment_hit(self, impairment: Impairment) -> bool:
        """Whether any host has dropped a packet because of this network fault."""
        counter = self._counters.get(impairment)
        return any(
            counter in self._call(host, "fault", "dropped")
            for host, rules in self._rules.items()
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
        """The whole seconds after which a host repairs a fault, as a command argument."""
        return str(math.ceil(self.repair_after_s))
