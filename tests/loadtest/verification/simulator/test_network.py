"""The simulated network delays, loses, duplicates and reorders messages."""

import random
from dataclasses import dataclass

from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.loop import SeededRandom, Timeline, VirtualLoop
from loadtest.verification.simulator.network import LinkProfile, Network

THERE = {("one", "other")}


@dataclass
class FakeHost:
    name: str
    loop: VirtualLoop | None


class TwoHosts:
    """Two hosts and the network between them."""

    def __init__(self, profile: LinkProfile | None = None) -> None:
        self.events: list[EventKind] = []
        self.received: list[str] = []
        self.timeline = Timeline()
        self.network = Network(
            self.timeline, SeededRandom(1), self.record_event, profile or LinkProfile()
        )
        self.one, self.other = (
            FakeHost(name, VirtualLoop(name, self.timeline, random.Random(1)))
            for name in ("one", "other")
        )
        for host in (self.one, self.other):
            self.network.attach(host)

    def record_event(self, kind: EventKind, who: str, detail: str) -> None:
        self.events.append(kind)

    def send(self, *what: str, back: bool = False, stream: bool = False) -> None:
        """Send each message from one host to the other, and record its arrival or refusal."""
        source, target = ("other", "one") if back else ("one", "other")
        for each in what:
            self.network.send(
                source,
                target,
                lambda each=each: self.received.append(each),  # type: ignore[misc]
                each,
                stream=stream,
                refused=lambda each=each: self.received.append(f"{each} refused"),  # type: ignore[misc]
            )

    def after(self, ms: float) -> list[str]:
        """Advance virtual time by `ms`, and return the messages received so far."""
        self.timeline.run(self.timeline.now + ms)
        return self.received


MANY = [f"{number:02}" for number in range(99)]


def test_network_can_reorder_messages() -> None:
    hosts = TwoHosts(LinkProfile(late=0.3))
    hosts.send(*MANY)
    assert hosts.after(1_000.0) != MANY
    assert sorted(hosts.received) == MANY


def test_lossy_link_drops_messages_and_reports_each_loss() -> None:
    hosts = TwoHosts(LinkProfile(loss=0.5))
    hosts.send(*MANY)
    assert 20 < len(hosts.after(1_000.0)) < 80
    assert hosts.events == [EventKind.LOST] * (99 - len(hosts.received))


def test_network_duplicates_messages_but_not_stream_data() -> None:
    hosts = TwoHosts(LinkProfile(repeat=1.0))
    hosts.send("message")
    hosts.send("call", stream=True)
    assert sorted(hosts.after(1_000.0)) == ["call", "message", "message"]


def test_one_way_partition_delivers_some_buffered_messages_when_healed() -> None:
    """Messages sent into a simulated one-way partition may arrive late, after it is repaired."""
    hosts = TwoHosts()
    hosts.send("under way")
    hosts.network.cut_links(THERE, "test")
    hosts.send("call", stream=True)
    hosts.send(*MANY)
    hosts.send("back", back=True)
    assert hosts.after(5_000.0) == ["back"]
    hosts.network.restore_links()
    assert 1 < len(hosts.after(1_000.0)) < 60
    assert not {"under way", "call"} & set(hosts.received)


def test_stopped_host_refuses_connections_unless_the_return_link_is_cut() -> None:
    hosts = TwoHosts()
    hosts.other.loop = None
    hosts.send("a")
    assert hosts.after(100.0) == ["a refused"]
    hosts.network.cut_links({("other", "one")}, "the way back")
    hosts.send("b")
    assert hosts.after(100.0) == ["a refused"]
