"""What links do to what they carry."""

from __future__ import annotations

import random
from dataclasses import dataclass

from loadtest.simulator.events import EventKind
from loadtest.simulator.loop import SeededRandom, Timeline, VirtualLoop
from loadtest.simulator.network import LinkProfile, Network

THERE = {("one", "other")}


@dataclass
class Somebody:
    name: str
    loop: VirtualLoop | None


class Town:
    """Two hosts and the wires between them."""

    def __init__(self, profile: LinkProfile | None = None) -> None:
        self.told: list[EventKind] = []
        self.heard: list[str] = []
        self.timeline = Timeline()
        self.network = Network(self.timeline, SeededRandom(1), self.hear, profile or LinkProfile())
        self.one, self.other = (
            Somebody(name, VirtualLoop(name, self.timeline, random.Random(1)))
            for name in ("one", "other")
        )
        for host in (self.one, self.other):
            self.network.attach(host)

    def hear(self, kind: EventKind, who: str, detail: str) -> None:
        self.told.append(kind)

    def send(self, *what: str, back: bool = False, stream: bool = False) -> None:
        source, target = ("other", "one") if back else ("one", "other")
        for each in what:
            self.network.send(
                source,
                target,
                lambda each=each: self.heard.append(each),  # type: ignore[misc]
                each,
                stream=stream,
                refused=lambda each=each: self.heard.append(f"{each} refused"),  # type: ignore[misc]
            )

    def after(self, ms: float) -> list[str]:
        self.timeline.run(self.timeline.now + ms)
        return self.heard


MANY = [f"{number:02}" for number in range(99)]


def test_network_can_reorder_messages() -> None:
    town = Town(LinkProfile(late=0.3))
    town.send(*MANY)
    assert town.after(1_000.0) != MANY
    assert sorted(town.heard) == MANY


def test_lossy_link_drops_messages_and_reports_each_loss() -> None:
    town = Town(LinkProfile(loss=0.5))
    town.send(*MANY)
    assert 20 < len(town.after(1_000.0)) < 80
    assert town.told == [EventKind.LOST] * (99 - len(town.heard))


def test_network_duplicates_messages_but_not_stream_data() -> None:
    town = Town(LinkProfile(repeat=1.0))
    town.send("message")
    town.send("call", stream=True)
    assert sorted(town.after(1_000.0)) == ["call", "message", "message"]


def test_one_way_cut_delivers_some_buffered_messages_when_restored() -> None:
    town = Town()
    town.send("under way")
    town.network.cut_links(THERE, "test")
    town.send("call", stream=True)
    town.send(*MANY)
    town.send("back", back=True)
    assert town.after(5_000.0) == ["back"]
    town.network.restore_links()
    assert 1 < len(town.after(1_000.0)) < 60
    assert not {"under way", "call"} & set(town.heard)


def test_stopped_host_refuses_connections_unless_the_return_link_is_cut() -> None:
    town = Town()
    town.other.loop = None
    town.send("a")
    assert town.after(100.0) == ["a refused"]
    town.network.cut_links({("other", "one")}, "the way back")
    town.send("b")
    assert town.after(100.0) == ["a refused"]
