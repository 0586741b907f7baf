"""How a cluster reacts to a failure or repair, without the time that the reaction takes."""

from abc import ABC, abstractmethod
from collections.abc import Container, Hashable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import ClassVar

from msgspec.structs import replace

from coordinator import configuration as quorums
from coordinator.configuration import Configuration, ReplicaId
from coordinator.monitor.settings import Mode
from deploy.inputs.values import InputError
from deploy.topology import Topology
from loadtest.availability.assumptions import Input
from loadtest.availability.state import Connectivity, Fault, Server, State
from node.replication.membership import with_replica, without_replicas
lazy from deploy.local.postgres.patroni import WAL_TIMEOUT_S, synchronous_count


class Rules(ABC):
    """An engine's failover behaviour."""

    forces_failover: ClassVar = True
    """Whether operators can promote a standby that lacks payments."""

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        # Many orders of failures and repairs lead to the same state.
        self.react = cache(self._react)
        self.switch = cache(self._switch_manually)

    def healthy(self) -> State:
        """Return the modelled cluster's state in which nothing has failed."""
        topology = self.topology
        etcd = {member.name for member in topology.etcd}
        shared = {
            name for host in topology.hosts if etcd & set(host.programs) for name in host.programs
        }
        servers = (Server(topology.site_of(n.name), n.name in shared) for n in topology.nodes)
        return self.react(State(topology.active_site, tuple(sorted(servers))))

    def standby(self, state: State) -> str:
        """Return the name of the standby site; empty if the topology has only one site."""
        return next((site.name for site in self.topology.sites if site.name != state.active), "")

    def _react(self, state: State) -> State:
        """Return the modelled cluster's state after elections, evictions and automatic failover."""
        network = Connectivity(self.topology, state)
        servers = tuple(
            replace(each, leader=False) if each.site in network.unpowered else each
            for each in state.servers
        )
        state = self._recover(replace(state, servers=servers, serving=False), network)
        return self._normalise(state, network)

    def _switch_manually(self, state: State, *, force: bool = False) -> State | None:
        """Return the model state after a manual failover to the standby site; None if it fails."""
        network = Connectivity(self.topology, state)
        switched = self._switch(state, network, force) if self.standby(state) else None
        return self._normalise(switched, network) if switched and switched.serving else None

    def timeouts_s(self) -> dict[str, float]:
        """Return the shortest possible failover time of each kind, as set by timeouts."""
        return {}

    def adjust_failover_times(self, inputs: dict[str, Input]) -> None:
        """Increase each assumed failover time in `inputs` to at least its detection timeout."""
        for kind, timeout_s in self.timeouts_s().items():
            given = inputs[f"failover.{kind}_s"]
            if not (given.measured or given.estimated) and given.value < timeout_s:
                inputs[f"failover.{kind}_s"] = Input(timeout_s)

    @abstractmethod
    def _recover(self, state: State, network: Connectivity) -> State:
        """Return the model state after any automatic leader election or site failover.

        The servers keep their order.
        """

    @abstractmethod
    def _switch(self, state: State, network: Connectivity, force: bool) -> State | None:
        """Return the model state with the leader in the standby site; None if that is refused.

        With `force`, the move is allowed even if it loses payments.
        """

    def _normalise(self, state: State, network: Connectivity) -> State:
        """Return a model state in canonical form, so that equivalent states compare equal."""
        stale = self._standby_outage(state, network) if state.serving else state.stale
        return replace(state, servers=tuple(sorted(state.servers)), stale=stale)

    def _standby_outage(self, state: State, network: Connectivity) -> str:
        """Return the kind of fault that cuts the standby site off from the active one, or ""."""
        standby = self.standby(state)
        reached = (state.servers[index].site for index in network.visible(state.active))
        if not standby or standby in reached:
            return ""
        for kind in ("disaster", "standby_maintenance", "site"):
            if Fault(kind, standby) in state.faults:
                return kind
        if not network.connected(state.active, standby):
            return "switch" if standby in network.isolated else "link"
        return min(each.down for each in state.servers if each.site == standby)


def leader_index(state: State) -> int | None:
    """Return the leader's index in a model state's list of servers."""
    return next((index for index, each in enumerate(state.servers) if each.leader), None)


def with_roles(state: State, leader: int, in_sync: Container[int], serving: bool) -> State:
    """Return a copy of `state` with a new leader, in-sync servers and `serving` flag.

    Servers are given by index. The leader's site becomes the active one.
    """
    servers = tuple(
        Server(each.site, each.hosts_etcd, each.down, index in in_sync, index == leader)
        for index, each in enumerate(state.servers)
    )
    return replace(state, active=servers[leader].site, servers=servers, serving=serving)


class QuorumLogRules(Rules):
    """The embedded engine. Quorums, evictions and admissions are decided by the server's code."""

    def __init__(self, topology: Topology) -> None:
        super().__init__(topology)
        self._ids = [ReplicaId(str(index), "disk") for index in range(len(topology.nodes))]
        self._elections: dict[Hashable, State | None] = {}

    def timeouts_s(self) -> dict[str, float]:
        """Return the eviction timeout for a follower, if a site has no majority without one."""
        sizes = [len(site.nodes) for site in self.topology.sites if not site.batch_every_ms]
        if any(quorums.majority(size) == size for size in sizes):
            return {"follower": self.topology.timings.eviction_ms / 1000}
        return {}

    def _recover(self, state: State, network: Connectivity) -> State:
        """Elect a leader, or fail over to the standby site if the coordinators agree."""
        # Many combinations of faults look the same from the active site.
        site = state.active
        view = (site, state.servers, tuple(network.visible(site)), network.has_etcd(site))
        if view not in self._elections:
            current = self._configuration(state)
            self._elections[view] = self._lead(state, network, current, leader_index(state))
        if elected := self._elections[view]:
            state = replace(elected, faults=state.faults, stale=state.stale)
        if not state.serving and self._coordinators_agree(state, network):
            switched = self._switch(state, network, force=False)
            if switched and switched.serving:
                return switched
        return state

    def _coordinators_agree(self, state: State, network: Connectivity) -> bool:
        """Whether a majority of coordinators can vote for an automatic site failover."""
        topology, standby = self.topology, self.standby(state)
        if not standby or topology.switching.mode is not Mode.AUTOMATIC:
            return False
        places = {each.place for each in topology.coordinators}
        votes = sum(network.can_vote(place, standby) for place in places)
        return votes >= quorums.majority(len(topology.sites) + 1)

    def _switch(self, state: State, network: Connectivity, force: bool) -> State | None:
        """Return the model state with the standby site made active; None if that is refused.

        With `force`, the move is allowed even if it loses payments.
        """
        current, to = self._configuration(state), self.standby(state)
        with suppress(quorums.SwitchRefused):
            if not force:
                return self._lead(state, network, quorums.plan_switchover(current, to), None)
            survivors = {self._ids[i] for i in network.visible(to) if state.servers[i].site == to}
            return self._lead(
                state, network, quorums.plan_forced_failover(current, to, survivors), None
            )
        return None

    def _configuration(self, state: State) -> Configuration:
        """Build a `Configuration` with the state's active site and each site's in-sync replicas."""
        in_sync = {
            site.name: frozenset(
                replica
                for replica, each in zip(self._ids, state.servers, strict=True)
                if each.in_sync and each.site == site.name
            )
            for site in self.topology.sites
        }
        return Configuration("model", state.active, in_sync, self.topology.copies_min)

    def _lead(
        self, state: State, network: Connectivity, current: Configuration, leader: int | None
    ) -> State | None:
        """Return the model state after electing a leader and updating the in-sync replicas.

        See rules T4 and S6.
        """
        site = current.active_site
        live = {self._ids[index]: state.servers[index].site for index in network.visible(site)}
        has_etcd = network.has_etcd(site)
        if leader is None:
            if not (has_etcd and quorums.is_takeover_quorum(current, site, live)):
                return None
            leader = max(map(self._ids.index, current.active_set & live.keys()))
        while has_etcd and (changed := self._next_set_change(current, live)):
            current = changed
        serving = quorums.is_write_quorum(current, live) and current.copies() >= current.copies_min
        return with_roles(state, leader, set(map(self._ids.index, current.members)), serving)

    def _next_set_change(
        self, current: Configuration, live: Mapping[ReplicaId, str]
    ) -> Configuration | None:
        """Return the membership after dropping dead replicas or adding a live one; else None.

        Replicas that replicate in batches are dropped too. `live` must hold a write quorum of the
        result.
        """
        members = current.members
        batched = {
            replica
            for replica, site in live.items()
            if site != current.active_site and self.topology.site(site).batch_every_ms
        }
        changes = [
            without_replicas(current, members - live.keys()) or without_replicas(current, batched)
        ]
        for replica in sorted(live.keys() - batched - members):
            changes.append(with_replica(current, live[replica], replica))
        return next((c for c in changes if c and quorums.is_write_quorum(c, live)), None)


class PatroniRules(Rules):
    """PostgreSQL under Patroni, as `deploy.local.postgres.patroni` configures it.

    The leader is the primary. It and its synchronous standbys are in sync, and may be promoted.
    """

    def timeouts_s(self) -> dict[str, float]:
        """Return Patroni's timeouts, which are lower bounds on its failover times."""
        assert self.topology.patroni is not None
        ttl_s, loop_s = self.topology.patroni.ttl_s, self.topology.patroni.loop_wait_s
        return {
            "leader": ttl_s,
            "site": ttl_s,
            "standby": WAL_TIMEOUT_S,
            "follower": loop_s,
            "handover": loop_s,
        }

    def _recover(self, state: State, network: Connectivity) -> State:
        """Keep the primary if it can still serve, or else promote a synchronous standby."""
        primary = leader_index(state)
        if primary is not None:
            if network.has_etcd(state.active):
                return self._lead(state, network, primary)
            if len(network.visible(state.active)) == len(state.servers):  # failsafe_mode
                copies = sum(each.in_sync for each in state.servers)
                return replace(state, serving=copies >= self.topology.copies_min)
        for index in self._electable(state, network):
            if state.servers[index].in_sync:
                return self._lead(state, network, index)
        return replace(state, servers=tuple(replace(each, leader=False) for each in state.servers))

    def _switch(self, state: State, network: Connectivity, force: bool) -> State | None:
        """Promote a server in the standby site: one that is in sync, unless `force`."""
        for index in self._electable(state, network):
            server = state.servers[index]
            if server.site != state.active and (force or server.in_sync):
                return self._lead(state, network, index)
        return None

    def _electable(self, state: State, network: Connectivity) -> list[int]:
        """Return the indexes of the running servers that reach etcd, in promotion order."""
        sites = {site.name for site in self.topology.sites if network.has_etcd(site.name)}
        running = (i for i, s in enumerate(state.servers) if s.site in sites and not s.down)
        return self._sort_by_priority(state, running)

    def _lead(self, state: State, network: Connectivity, primary: int) -> State:
        """Return the model state with `primary` as leader and its synchronous standbys chosen."""
        streaming = (i for i in network.visible(state.servers[primary].site) if i != primary)
        standbys = self._sort_by_priority(state, streaming)[: synchronous_count(self.topology)]
        in_sync = {primary, *standbys}
        return with_roles(state, primary, in_sync, len(in_sync) >= self.topology.copies_min)

    def _sort_by_priority(self, state: State, indexes: Iterable[int]) -> list[int]:
        """Sort servers for promotion: the preferred site first, then those in sync."""
        servers, preferred = state.servers, self.topology.active_site
        return sorted(indexes, key=lambda i: (servers[i].site != preferred, not servers[i].in_sync))


def rules_for(topology: Topology) -> Rules:
    """Return the failover model for the topology's storage engine. Raises `InputError`."""
    if topology.patroni:
        return PatroniRules(topology)
    if topology.postgres:
        raise InputError(
            f"cluster {topology.cluster}: the failover rules of your own database are unknown; "
            "remove postgres.dsn to model Patroni with a server beside each node"
        )
    return QuorumLogRules(topology)


def fails_over_by_itself(topology: Topology) -> bool:
    """Whether a topology's standby can take over without an operator."""
    is_automatic = bool(topology.coordinators) and topology.switching.mode is Mode.AUTOMATIC
    is_in_sync = len(topology.sites) > 1 and not any(site.batch_every_ms for site in topology.sites)
    return is_in_sync and (is_automatic or bool(topology.postgres))
