"""Installs network faults on hosts, and remembers which rules each host has."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from deploy.clusters.interface import Cut, Delay, Impairment, Loss
from deploy.hosts.agent.delay import DelayRule
from deploy.hosts.agent.fault import DELAY, NETWORK
from deploy.hosts.agent.firewall import DropRule
from deploy.hosts.network import delay_rules, delayed_link, drop_rules
from deploy.hosts.ssh import on_each
from deploy.topology import Host, Topology

_Rules = dict[Host, list[DropRule | DelayRule]]


class NetworkFaults:
    """The drop and delay rules on a cluster's hosts. `call` runs an agent on one of them."""

    def __init__(self, call: Callable[..., Any]) -> None:
        self.faulted_hosts: set[Host] = set()
        """The hosts that were sent a rule, even if the call failed."""
        self._call = call
        self._counters: dict[Impairment, int] = {}
        self._rules: dict[str, _Rules] = {}  # by the name of the fault

    def replace(
        self,
        topology: Topology,
        addresses: Mapping[Host, Sequence[str]],
        impairments: Collection[Impairment],
        ttl_s: str,
    ) -> None:
        """Replace all cuts, losses and delays. A host removes new rules itself after `ttl_s`."""
        drops: _Rules = {}
        delays: _Rules = {}
        delays_ms: dict[Cut, float] = {}
        for each in impairments:
            if isinstance(each, Delay):
                link = delayed_link(each)
                delays_ms[link] = delays_ms.get(link, 0) + each.delay_ms
            elif isinstance(each, Cut | Loss):
                for host, drop in drop_rules(topology, addresses, each, self._counter_of(each)):
                    drops.setdefault(host, []).append(drop)
        for link, delay_ms in delays_ms.items():
            counter = self._counter_of(link)
            for host, rule in delay_rules(topology, addresses, link, delay_ms, counter):
                delays.setdefault(host, []).append(rule)
        self._apply_rules(topology.hosts, NETWORK, drops, ttl_s)
        self._apply_rules(topology.hosts, DELAY, delays, ttl_s)

    def has_hit(self, impairment: Impairment) -> bool:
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

    def forget(self) -> None:
        """Forget all rules, after the hosts were repaired."""
        self.faulted_hosts = set()
        self._rules = {}

    def _counter_of(self, impairment: Impairment) -> int:
        """Returns the id of the packet counter for a network fault, assigning one if it is new."""
        return self._counters.setdefault(impairment, len(self._counters))

    def _apply_rules(self, hosts: Iterable[Host], fault: str, rules: _Rules, ttl_s: str) -> None:
        """Replaces the hosts' drop rules (`NETWORK`) or delay rules (`DELAY`)."""
        installed = self._rules.setdefault(fault, {})

        def apply(host: Host) -> None:
            """Installs one host's rules, or removes them if it needs none."""
            installed[host] = []  # unknown, so that a failed call is repeated or repaired
            if host in rules:
                request = msgspec.json.encode(rules[host])
                self._call(host, "fault", fault.lower(), ttl_s, stdin=request)
                installed[host] = rules[host]
            else:
                self._call(host, "fault", "repair", fault)
                del installed[host]

        self.faulted_hosts.update(rules)
        on_each((h for h in hosts if rules.get(h) != installed.get(h)), apply)
