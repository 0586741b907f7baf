"""The events that change a state: failures, maintenance, repairs and manual failover."""

from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from itertools import combinations
from math import comb
from typing import Final

import msgspec
from msgspec.structs import replace

from deploy.topology import Topology
from loadtest.availability.rules import Rules
from loadtest.availability.state import Connectivity, Fault, Server, State, etcd_places

MAINTENANCE: Final = ("maintenance", "standby_maintenance")


class Failure(msgspec.Struct, frozen=True):
    """An event at `weight` times the rate of its kind."""

    kind: str
    weight: float
    place: str = ""
    servers: tuple[Server, ...] = ()

    def strike(self, state: State) -> State:
        """Return the state after this failure, before the cluster reacts."""
        if self.servers:
            return state.with_down(self.servers, "node" if self.kind == "rack" else self.kind)
        return state.with_fault(Fault(self.kind, self.place))


class Transition(msgspec.Struct, frozen=True):
    """An edge of the Markov chain, at `weight` times the rate that the input `driver` gives.

    `pause` is the kind of failover that it causes. A forced failover loses the payments of `lag_s`
    seconds, plus those of the `duration_s` in the assumptions' table `stale`. If `disks` is set,
    they are lost only if that many failed servers have all lost their disks.
    `is_unprotected_site_loss` marks the loss of the active site while its standby is out of sync.
    """

    target: State
    driver: str
    weight: float = 1.0
    pause: str = ""
    lag_s: float = 0.0
    stale: str = ""
    disks: int = 0
    is_unprotected_site_loss: bool = False


def failures(topology: Topology, state: State) -> Iterator[Failure]:
    """Yield each failure or maintenance event that can occur next in a state."""
    healthy = not state.all_faults()
    for site in topology.sites:
        up = tuple(each for each in state.servers if each.site == site.name and not each.down)
        yield from _server_failures(site.name, up, healthy)
    for fault, installed in _working_components(topology, state).items():
        working = installed - state.faults.count(fault)
        if working > 0 and (healthy or fault.kind not in MAINTENANCE):
            yield Failure(fault.kind, working, fault.place)


@lru_cache(maxsize=1024)
def _server_failures(site: str, up: tuple[Server, ...], is_healthy: bool) -> tuple[Failure, ...]:
    """Return the failures of a site's running servers, which many states have in common."""
    found = []
    for server, count in Counter(up).items():
        for kind in ("node", "maintenance") if is_healthy else ("node",):
            found.append(Failure(kind, count, site, (server,)))
    if size := min(2, len(up)):
        for group, count in Counter(combinations(up, size)).items():
            found.append(Failure("rack", count / comb(len(up), size), site, group))
    return tuple(found)


def _working_components(topology: Topology, state: State) -> Counter[Fault]:
    """Count the non-server parts that can fail (etcd, switches, sites), by kind and location."""
    found = Counter(Fault("etcd", place) for place in etcd_places(topology))
    found.subtract(Fault("etcd", each.site) for each in state.servers if each.hosts_etcd)
    found[Fault("software")] = found[Fault("planned_stop")] = 1
    for site in topology.sites:
        found[Fault("switch", site.name)] = site.switches
        found[Fault("site", site.name)] = found[Fault("disaster", site.name)] = 1
    if standby := next((site.name for site in topology.sites if site.name != state.active), ""):
        found[Fault("link")] = found[Fault("standby_maintenance", standby)] = 1
    return found


def fail(rules: Rules, state: State, failure: Failure) -> Transition:
    """Return the model's transition for one failure: next state, rate, pause and data loss."""
    after = failure.strike(state)
    target = rules.react(after)
    pause = _failover_kind(state, failure, target) if target.serving else ""
    transition = Transition(target, f"{failure.kind}.per_year", failure.weight, pause)
    if _is_unprotected_site_loss(rules, state, failure):
        transition = replace(transition, is_unprotected_site_loss=True)
    sites = rules.topology.sites
    if failure.kind == "disaster" and rules.forces_failover:
        # While another site remains, the forced failover to it counts the loss.
        no_copy = all(Fault("disaster", site.name) in target.faults for site in sites)
        return replace(transition, stale="backup" if no_copy else "")
    disks = _disks_holding_last_copies(after)
    if disks is None or _disks_holding_last_copies(state) is not None:
        return transition
    standby = rules.standby(state)
    if not (standby and rules.forces_failover) or Fault("disaster", standby) in state.faults:
        return replace(transition, stale="backup", disks=disks)
    lag_s = rules.topology.site(standby).batch_every_ms / 1000 / 2
    stale = "backup" if state.stale == "disaster" else state.stale
    return replace(transition, lag_s=lag_s, stale=stale, disks=disks)


def _is_unprotected_site_loss(rules: Rules, state: State, failure: Failure) -> bool:
    """Whether a failure takes the serving site away while no standby server is in sync."""
    if failure.kind not in ("site", "disaster") or failure.place != state.active:
        return False
    in_sync_sites = {each.site for each in state.servers if each.in_sync}
    return state.serving and bool(rules.standby(state)) and in_sync_sites == {state.active}


def _disks_holding_last_copies(state: State) -> int | None:
    """Count the surviving sites' in-sync servers (one disk each) if all have failed; else None.

    Their disks then have the only copies of the latest payments. Sites destroyed by a disaster are
    not counted. None if a copy is certain to exist, on a server that has not failed and was not
    destroyed.
    """
    holders = [
        each
        for each in state.servers
        if each.in_sync and Fault("disaster", each.site) not in state.faults
    ]
    return len(holders) if all(each.down == "node" for each in holders) else None


def _failover_kind(before: State, failure: Failure, after: State) -> str:
    """Name the kind of failover that briefly pauses payments after a failure, or return ""."""
    if after.active != before.active:
        return "site"
    if any(each.leader for each in failure.servers):
        return "handover" if failure.kind in MAINTENANCE else "leader"
    if any(each.in_sync for each in failure.servers):
        return "follower"
    if sum(each.in_sync for each in after.servers) < sum(each.in_sync for each in before.servers):
        return "standby"
    return "switch" if (failure.kind, failure.place) == ("switch", after.active) else ""


def recoveries(rules: Rules, state: State) -> Iterator[Transition]:
    """Yield the model's transitions that repair one fault or end an outage by manual failover."""
    for server, count in Counter(each for each in state.servers if each.down).items():
        yield _repair(rules, state.with_down([server], ""), server.down, count)
    for fault, count in Counter(state.faults).items():
        yield _repair(rules, state.without_fault(fault), fault.kind, count)
    if not state.serving and (failover := _manual_failover(rules, state)):
        yield failover


def _repair(rules: Rules, repaired: State, kind: str, count: int) -> Transition:
    """Return the model's transition for one repair, moving back to the primary site if it can."""
    target, primary = rules.react(repaired), rules.topology.active_site
    due = target.active != primary and all(each.place != primary for each in target.all_faults())
    if due and target.serving and (back := rules.switch(target)):
        return Transition(back, f"{kind}.duration_s", count, "handover")
    return Transition(target, f"{kind}.duration_s", count)


def _manual_failover(rules: Rules, state: State) -> Transition | None:
    """Return the model's transition for a manual failover to the standby site, or None.

    Operators accept the loss of one replication batch, and more only after a disaster.
    """
    topology, standby = rules.topology, rules.standby(state)
    network = Connectivity(topology, state)
    network_failure = state.active in network.isolated - network.unpowered
    if not standby or (network_failure and not topology.operators.network_failures):
        return None
    if target := rules.switch(state):
        return Transition(target, "operator.response_s")
    lag_s = topology.site(standby).batch_every_ms / 1000 / 2
    acceptable = (lag_s and not state.stale) or Fault("disaster", state.active) in state.faults
    if acceptable and (target := rules.switch(state, force=True)):
        if state.stale == "disaster":  # restored from the backup, whose lag `fail` has counted
            return Transition(target, "operator.response_s")
        return Transition(target, "operator.response_s", lag_s=lag_s, stale=state.stale)
    return None
