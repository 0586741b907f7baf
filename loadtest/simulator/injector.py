"""Resolves fault targets to hosts, and applies and reverts faults.

Resolution is deterministic and prefers running nodes, so that a fault has an effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from loadtest.simulator.coordinators import SimCoordinator
from loadtest.simulator.events import EventKind
from loadtest.simulator.node import SimNode
from loadtest.simulator.plan import ETCD, Fault, FaultKind, Target
from loadtest.simulator.terminals import SimTerminal
from loadtest.simulator.world import World

Names = tuple[str, ...]
"""The host names that a target resolves to; empty if no host has that role."""


def resolve_target(world: World, target: Target, pick: int, triggering: str = "") -> Names:
    """Return the hosts that currently have the role `target`.

    `pick` chooses among several candidates. `triggering` is the host that fired the trigger.
    """
    active, standby = sites(world)
    leader = world.leader()
    match target:
        case Target.EVERYTHING:
            return tuple(world.nodes)
        case Target.ETCD:
            return (ETCD,)
        case Target.ACTIVE_SITE:
            return world.setup.sites[active]
        case Target.STANDBY_SITE:
            return world.setup.sites.get(standby, ())
        case Target.COORDINATOR:
            return _one([watch.name for watch in world.watches.values()], pick)
        case Target.TERMINAL:
            return _one([terminal.name for terminal in world.terminals], pick)
        case Target.LEADER:
            return _first(world, leader) or _one(_running(world, active))
        case Target.CUED:
            return _first(world, triggering, leader) or _one(_running(world, active))
        case Target.FOLLOWER:
            return _one(_running(world, active, leader, triggering), pick)
        case Target.STANDBY:
            return _one(_running(world, standby, triggering) or _running(world, standby), pick)


def sites(world: World) -> tuple[str, str]:
    """Return the active and standby site ("" if none) from etcd, or else from the setup."""
    configuration = world.etcd.configuration
    every = list(world.setup.sites)
    active = configuration.active_site if configuration is not None else every[0]
    return active, next((site for site in every if site != active), "")


def _first(world: World, *names: str) -> Names:
    """Return the first name that is a node; the others may be etcd or the operator."""
    return tuple(name for name in names if name in world.nodes)[:1]


def _running(world: World, site: str, *but: str) -> Names:
    """Return the site's running nodes except `but`, or its stopped ones if none is running."""
    others = tuple(name for name in world.setup.sites.get(site, ()) if name not in but)
    return tuple(name for name in others if world.nodes[name].up) or others


def _one(names: Sequence[str], pick: int = 0) -> Names:
    return (names[pick % len(names)],) if names else ()


Links = set[tuple[str, str]]
Injection = Iterator[None]
"""A generator that applies a fault before its `yield` and reverts it afterwards."""

_MIN_STALL_MS: Final = 50.0
"""The shortest stall during CPU starvation."""
_POLL_MS: Final = 200.0
"""How often to check whether a stopping process has exited."""


class FaultInjector:
    """Applies and reverts process, disk, network, clock and etcd faults in a simulation.

    Link cuts and etcd outages are reference-counted, so they may overlap.
    """

    def __init__(self, world: World) -> None:
        self.over = False
        """Set when the liveness phase starts, to stop recurring faults."""
        self._world = world
        self._cuts: Counter[tuple[str, str]] = Counter()
        self._aways = 0

    def inject(self, fault: Fault, names: Names) -> Callable[[], None]:
        """Apply `fault` to the named hosts and return a function that reverts it."""
        injections = list(self._injections(fault, names))

        def go_on() -> None:
            for injection in injections:
                next(injection, None)

        go_on()
        return go_on

    def _injections(self, fault: Fault, names: Names) -> Iterator[Injection]:
        world = self._world
        match fault.what:
            case FaultKind.ETCD_AWAY:
                yield self._send_etcd_away()
            case FaultKind.UNHEARD:
                yield self._silence_etcd()
            case FaultKind.HANDOVER:
                world.operator.handover()
            case FaultKind.SWITCH:
                world.operator.switch(world.setup.nodes[names[0]])
            case FaultKind.PROMOTE:
                world.operator.promote(world.setup.nodes[names[0]])
            case FaultKind.WINDOW:
                world.operator.stop_services(round(fault.for_ms))
            case FaultKind.COMPACT:
                world.etcd.keyspace.compact()
            case FaultKind.SWITCH_OFF:
                for terminal in world.terminals:
                    if terminal.name in names:
                        yield self._switch_off(terminal)
            case FaultKind.LOSSY | FaultKind.LAGGING | FaultKind.REPEATING:
                yield self._worsen(fault, names)
            case FaultKind.BUSY:
                watches = [watch.name for watch in world.watches.values()]
                together = (*names, *watches) if fault.target is Target.EVERYTHING else names
                yield self._keep_busy(together, fault.magnitude)
            case FaultKind.CRASH | FaultKind.PAUSE | FaultKind.STOP:
                for number, name in enumerate(names):
                    yield self._process(fault, name, number)
            case _:
                if links := self.links(fault.what, names):
                    yield self._cut(links, f"{' '.join(names)} {fault.what}")
                else:
                    for name in names:
                        if name in world.nodes:
                            yield self._node(fault, world.nodes[name])

    # -- processes -------------------------------------------------------------------------------

    def _process(self, fault: Fault, name: str, number: int) -> Injection:
        host, timeline = self._host(name), self._world.timeline
        if fault.what is FaultKind.PAUSE:
            host.pause()
            yield
            host.wake()
        elif fault.what is FaultKind.STOP and isinstance(host, SimNode):
            life = host.life
            host.stop()
            yield
            self._start_when_ended(host, life)
        else:
            host.crash()
            yield
            # After a loss of power the machines come up one after another.
            if wait_ms := number * fault.magnitude:
                timeline.after(wait_ms, host.start)
            else:
                host.start()

    def _start_when_ended(self, node: SimNode, life: int) -> None:
        if node.up and node.life == life:
            again = partial(self._start_when_ended, node, life)
            self._world.timeline.after(_POLL_MS, again)
        else:
            node.start()

    def _keep_busy(self, names: Iterable[str], longest_ms: float) -> Injection:
        """Simulate CPU starvation by pausing the hosts together for half of the time."""
        hosts = [self._host(name) for name in names]
        rng, timeline = self._world.rngs.of("processor"), self._world.timeline
        over = False

        def take() -> None:
            if over or self.over:
                return
            for host in hosts:
                host.pause()
            # Log-uniform, like scheduling delays on an overloaded machine.
            for_ms = _MIN_STALL_MS * (longest_ms / _MIN_STALL_MS) ** rng.random()
            timeline.after(for_ms, give)
            timeline.after(2 * for_ms, take)

        def give() -> None:
            for host in hosts:
                host.wake()

        take()
        yield
        over = True
        give()

    def _host(self, name: str) -> SimNode | SimCoordinator:
        node = self._world.nodes.get(name)
        if node is not None:
            return node
        return next(watch for watch in self._world.watches.values() if watch.name == name)

    def _switch_off(self, terminal: SimTerminal) -> Injection:
        terminal.switch_off()
        yield
        terminal.switch_on()

    # -- one node --------------------------------------------------------------------------------

    def _node(self, fault: Fault, node: SimNode) -> Injection:
        """Inject a disk, lease or clock fault."""
        disk, magnitude = node.disk, fault.magnitude
        match fault.what:
            case FaultKind.LOSE_DISK:
                node.lose_disk()
                yield
                node.start()
            case FaultKind.LIE:
                disk.lie()
                yield
                # Power loss discards the writes whose fsync was ignored.
                node.crash("power loss with fsync ignored")
                node.start()
            case FaultKind.DISK_ERROR:
                disk.fail()
            case FaultKind.DISK_FULL:
                disk.fill(True)
                yield
                disk.fill(False)
            case FaultKind.DISK_SLOW:
                disk.slow(magnitude)
                yield
                disk.slow(0.0)
            case FaultKind.DISK_HANGS:
                disk.hang(True)
                yield
                disk.hang(False)
            case FaultKind.UNREADABLE:
                disk.unreadable()
            case FaultKind.CORRUPT_LOG | FaultKind.CORRUPT_LEDGER:
                self._corrupt(fault, node)
            case FaultKind.LEASE_ENDS:
                self._world.etcd.expire(node.name)
            case FaultKind.CLOCK_JUMP:
                self._turn_clock(node, magnitude)
                yield
                self._turn_clock(node, -magnitude)
            case FaultKind.CLOCK_DRIFT:
                node.clock_rate = 1.0 + magnitude
                words = f"rate {node.clock_rate:g} after the next restart"
                self._world.emit(EventKind.CLOCK, node.name, words)
                node.crash()
                node.start()
                yield
                node.clock_rate = 1.0

    def _corrupt(self, fault: Fault, node: SimNode) -> None:
        rng = self._world.rngs.of("corruption")
        if fault.what is FaultKind.CORRUPT_LOG:
            node.disk.corrupt_log(round(fault.magnitude), rng)
        else:
            node.disk.corrupt_ledger(rng)
        if node.running is not None:
            node.running.store.schedule_scan()

    def _turn_clock(self, node: SimNode, ms: float) -> None:
        node.clock_error_ms += ms
        self._world.emit(EventKind.CLOCK, node.name, f"wall clock set by {ms:+.0f} ms")

    # -- links -----------------------------------------------------------------------------------

    def links(self, what: FaultKind, mine: Names) -> Links:
        """Return the links that this kind of fault cuts, if any."""
        world, between = self._world, self._world.network.between
        nodes = [name for name in world.nodes if name not in mine]
        outside = [watch.name for watch in world.watches.values()]
        outside += [terminal.name for terminal in world.terminals]
        match what:
            case FaultKind.DEAF:
                return between(nodes, mine)
            case FaultKind.DUMB:
                return between(mine, nodes)
            case FaultKind.CUT_OFF:
                return between(mine, nodes) | between(nodes, mine)
            case FaultKind.CUT_ONE:
                return between(mine, nodes[:1])
            case FaultKind.CUT_ETCD:
                return between(mine, [ETCD]) | between([ETCD], mine)
            case FaultKind.DEAF_TO_ETCD:
                return between([ETCD], mine)
            case FaultKind.CUT_TERMINALS:
                # Coordinators share the terminals' network path.
                return between(mine, outside) | between(outside, mine)
            case FaultKind.ISOLATE:
                inside = set(mine)
                for site, watch in world.watches.items():
                    if inside >= set(world.setup.sites.get(site, (site,))):
                        inside.add(watch.name)  # its whole site is isolated
                others = [name for name in world.network.hosts if name not in inside]
                return between(inside, others) | between(others, inside)
            case _:
                return set()

    def _cut(self, links: Links, why: str) -> Injection:
        self._cuts.update(links)
        self._world.network.cut_links(links, why)
        yield
        self._cuts.subtract(links)
        self._world.network.restore_links([each for each in links if self._cuts[each] <= 0], why)

    def _worsen(self, fault: Fault, names: tuple[str, ...]) -> Injection:
        """Add latency, loss or duplication to the hosts' links.

        Loss and duplication apply only between nodes, because etcd and terminal connections are
        reliable streams.
        """
        network, magnitude = self._world.network, fault.magnitude
        slow = fault.what is FaultKind.LAGGING
        others = network.hosts if slow else self._world.nodes
        links = network.between(names, others) | network.between(others, names)
        if slow:
            network.degrade(links, min_ms=magnitude / 2, max_ms=magnitude, late_ms=3 * magnitude)
        elif fault.what is FaultKind.LOSSY:
            network.degrade(links, loss=magnitude)
        else:
            network.degrade(links, repeat=magnitude)
        yield
        for link in links:
            network.special.pop(link, None)

    # -- etcd ------------------------------------------------------------------------------------

    def _send_etcd_away(self) -> Injection:
        self._aways += 1
        self._world.etcd.away()
        yield
        self._aways -= 1
        if not self._aways:
            self._world.etcd.back()

    def _silence_etcd(self) -> Injection:
        """Drop etcd's responses. Requests still take effect and watches still deliver."""
        etcd = self._world.etcd
        etcd.profile = replace(etcd.profile, answer_lost=1.0)
        yield
        etcd.profile = replace(etcd.profile, answer_lost=self._world.setup.etcd.answer_lost)
