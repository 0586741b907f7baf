"""A simulated network that can lose, delay, duplicate and reorder messages.

A host is a node, terminal, coordinator, operator or etcd. A link is one direction between two hosts
and can be cut independently.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Final, Protocol

import msgspec

from loadtest.verification.simulator.events import EventKind, EventSink
from loadtest.verification.simulator.loop import Event, SeededRandom, Timeline, VirtualLoop


class Host(Protocol):
    """An addressable endpoint on the simulated network."""

    @property
    def name(self) -> str:
        """The host's name, which is also its network address."""
        ...

    @property
    def loop(self) -> VirtualLoop | None:
        """The event loop of the host's process, or None while the process is down."""
        ...


@dataclass(frozen=True, slots=True)
class LinkProfile:
    """A network link's latency range and its probabilities of loss and duplication.

    Latency is between `min_ms` and `max_ms`, or up to `late_ms` with probability `late`. Each
    message is delayed independently, so messages can be reordered.
    """

    min_ms: float = 0.2
    max_ms: float = 2.0
    late: float = 0.01
    late_ms: float = 60.0
    loss: float = 0.0
    repeat: float = 0.0

    def latency_ms(self, share: float, late: float) -> float:
        """Turn two random numbers into a message's latency."""
        most = self.late_ms if late < self.late else self.max_ms
        return self.min_ms + share * (most - self.min_ms)


BUFFERED_SHARE: Final = 0.2
"""The fraction of messages on a cut link that are delivered once it is restored, as TCP would
retransmit them. The rest are lost with their connection."""

_MAX_BUFFERED: Final = 12


@dataclass(slots=True)
class Network:
    """Delivers messages between simulated hosts, subject to link faults.

    `special` overrides the default `profile` per link. `cut` lists the blocked links, and `held`
    the messages buffered on them.
    """

    timeline: Timeline
    rngs: SeededRandom
    emit: EventSink
    profile: LinkProfile
    hosts: dict[str, Host] = field(default_factory=dict)
    cut: set[tuple[str, str]] = field(default_factory=set)
    special: dict[tuple[str, str], LinkProfile] = field(default_factory=dict)
    held: dict[tuple[str, str], list[Event]] = field(default_factory=dict)
    _streams: dict[tuple[str, str, str], random.Random] = field(default_factory=dict)

    def attach(self, host: Host) -> None:
        """Give a host its address, which is its name."""
        self.hosts[host.name] = host

    def send(
        self,
        source: str,
        target: str,
        receive: Callable[[], None],
        what: str,
        *,
        stream: bool = False,
        refused: Callable[[], None] | None = None,
    ) -> None:
        """Send a message. If it arrives, `receive` runs in the target's process.

        `stream` messages are never duplicated. `refused` runs in the source's process if the target
        host is reachable but its process is down.
        """
        link = (source, target)
        # Periodic reports draw separately, so that they do not shift the fate of other messages.
        kind = "health" if what in {"HealthReport", "LinkQuery", "LinkReport"} else "link"
        rng = self._streams.get((kind, source, target))
        if rng is None:
            rng = self._streams[kind, source, target] = self.rngs.of(f"{kind} {source}>{target}")
        profile = self.special.get(link, self.profile)
        # Always draw, so that cutting a link does not shift its random sequence.
        lost, late, repeated = rng.random(), rng.random(), rng.random()
        delay = profile.latency_ms(rng.random(), late)
        target_loop = self.hosts[target].loop
        delivery = _Delivery(self, link, self.hosts[source].loop, target_loop, receive, refused)
        arrival = Event(delivery.arrive, target_loop)
        if link in self.cut:
            if (
                not stream
                and late < BUFFERED_SHARE
                and len(self.held.setdefault(link, [])) < _MAX_BUFFERED
            ):
                self.held[link].append(arrival)
            return
        if lost < profile.loss:
            self.emit(EventKind.LOST, f"{source}>{target}", what)
            return
        self.timeline.schedule(self.timeline.now + delay, arrival)
        if not stream and repeated < profile.repeat:
            again = profile.latency_ms(rng.random(), late)
            self.emit(EventKind.REPEATED, f"{source}>{target}", what)
            self.timeline.schedule(self.timeline.now + (delay + again), arrival)

    # -- link faults -------------------------------------------------------------------------------

    def between(self, some: Iterable[str], others: Iterable[str]) -> set[tuple[str, str]]:
        """Return every directed network link from one group of hosts to another."""
        others = list(others)
        return {(one, other) for one in some for other in others if one != other}

    def cut_links(self, links: Iterable[tuple[str, str]], why: str) -> None:
        """Block the given network links."""
        self.cut.update(links)
        self.emit(EventKind.CUT, why, "")

    def restore_links(
        self, links: Iterable[tuple[str, str]] | None = None, why: str = "all"
    ) -> None:
        """Unblock the given links (default: all) and deliver their buffered messages."""
        restored = sorted(self.cut if links is None else self.cut.intersection(links))
        self.cut.difference_update(restored)
        for link in restored:
            for arrival in self.held.pop(link, ()):
                self.timeline.schedule(self.timeline.now + self.profile.max_ms, arrival)
        self.emit(EventKind.MENDED, why, "")

    def degrade(self, links: Iterable[tuple[str, str]], **profile: float) -> None:
        """Override the latency, loss or duplication of network links.

        The override lasts until `recover` is called.
        """
        for link in links:
            self.special[link] = replace(self.special.get(link, self.profile), **profile)

    def recover(self) -> None:
        """Reset every link to the default profile."""
        self.special.clear()


class _Delivery(msgspec.Struct):
    """A message in flight, with the callbacks of `Network.send`."""

    network: Network
    link: tuple[str, str]
    sender_loop: VirtualLoop | None
    target_loop: VirtualLoop | None  # when it was sent; the running loop when it arrives
    receive: Callable[[], None]
    refused: Callable[[], None] | None

    def arrive(self) -> None:
        """Deliver the message unless its link is cut; refuse it if the target is down."""
        network = self.network
        if self.link in network.cut:
            return  # the link was cut while the message was in flight
        source, target = self.link
        loop = network.hosts[target].loop
        if loop is None:
            if self.refused is not None and (target, source) not in network.cut:
                network.timeline.after(network.profile.min_ms, self._report_refusal)
        elif loop is self.target_loop and loop.alive and not loop.paused:
            self.receive()
        else:
            loop.enter(self.receive)

    def _report_refusal(self) -> None:
        """Notify the sender of a refused connection, if the target is still down."""
        source, target = self.link
        sender = self.network.hosts[source].loop
        if sender is not self.sender_loop or sender is None or self.refused is None:
            return  # the sender has exited, and its connection with it
        if self.network.hosts[target].loop is None:
            sender.enter(self.refused)
