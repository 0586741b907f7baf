"""The simulated etcd: it answers as a real one does, and sometimes late or not at all."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
import pytest

from coordinator.etcd import EtcdClient as RealEtcdClient
from coordinator.keyvalue import (
    Changed,
    Compacted,
    Delete,
    Get,
    KeyValue,
    KeyValueStore,
    LeaseGone,
    Listing,
    Operation,
    Outcome,
    OutcomeUnknown,
    Put,
    Unavailable,
    Unchanged,
)
from coordinator.watch import Watcher
from loadtest.simulator.etcd_client import SimEtcdClient
from loadtest.simulator.etcd_server import SimEtcd
from loadtest.simulator.events import EventKind
from loadtest.simulator.loop import SeededRandom, Timeline, VirtualLoop
from loadtest.simulator.network import LinkProfile, Network
from loadtest.simulator.plan import EtcdProfile
from tests.etcd_cluster import EtcdCluster

T = TypeVar("T")

DEADLINE_MS: Final = 600
HONEST: Final = EtcdProfile(answer_lost=0.0, late=0.0)


@dataclass
class Computer:
    name: str
    loop: VirtualLoop
    etcd_client: SimEtcdClient


class Scene:
    """An honest etcd in virtual time, hosts, and all that was told of them."""

    def __init__(self) -> None:
        self.told: list[tuple[EventKind, str]] = []
        self.timeline = Timeline()
        self.rngs = SeededRandom(1)
        self.network = Network(self.timeline, self.rngs, self.hear, LinkProfile(late=0.0))
        self.etcd = SimEtcd(self.timeline, self.rngs, self.hear, HONEST)
        self.network.attach(self.etcd)
        self.hosts: list[Computer] = []
        self.tasks: list[asyncio.Task[Any]] = []

    def over(self) -> None:
        """End every process, so that nothing of it is missed."""
        for host in self.hosts:
            host.loop.kill()

    def hear(self, kind: EventKind, who: str, detail: str) -> None:
        self.told.append((kind, who))

    def put(self, key: str, value: bytes) -> int:
        return self.etcd.transact("", (), (Put(key, value),)).revision

    def values(self, key: str = "k") -> list[bytes]:
        return [pair.value for pair in self.etcd.keyspace.list(key).pairs]

    def host(self, name: str = "a1") -> Computer:
        """A host that has connected to etcd."""
        loop = VirtualLoop(name, self.timeline, self.rngs.of(name))
        host = Computer(name, loop, SimEtcdClient(self.etcd, self.network, name, loop, DEADLINE_MS))
        self.network.attach(host)
        self.hosts.append(host)
        self.do(host, host.etcd_client.list("k"))
        return host

    def begin(self, host: Computer, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run something in the host's process."""
        begun: list[asyncio.Task[T]] = []
        host.loop.enter(lambda: begun.append(host.loop.create_task(work)))
        self.tasks += begun  # a loop itself does not remember it
        return begun[0]

    def do(self, host: Computer, work: Coroutine[Any, Any, T], within_ms: float = 10_000) -> T:
        task = self.begin(host, work)
        until = self.timeline.now + within_ms
        while not task.done():
            assert self.timeline.now < until
            self.run(1)
        return task.result()

    def run(self, ms: float) -> None:
        self.timeline.run(self.timeline.now + ms)


@pytest.fixture
def scene() -> Iterator[Scene]:
    scene = Scene()
    yield scene
    scene.over()


@pytest.fixture
def host(scene: Scene) -> Computer:
    return scene.host()


# --- outcomes -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("profile", "kind"),
    [
        (replace(HONEST, answer_lost=1.0), EventKind.ANSWER_LOST),
        (replace(HONEST, late=1.0), EventKind.LATE),
    ],
)
def test_etcd_write_takes_effect_after_the_client_times_out(
    scene: Scene, host: Computer, profile: EtcdProfile, kind: EventKind
) -> None:
    scene.etcd.profile = profile
    with pytest.raises(OutcomeUnknown):
        scene.do(host, host.etcd_client.put("k", b"1"))
    scene.run(HONEST.late_ms + 100)
    assert scene.values() == [b"1"]
    assert scene.told == [(kind, host.name)]


def test_etcd_client_reports_unavailable_quickly_when_it_cannot_connect(
    scene: Scene, host: Computer
) -> None:
    scene.etcd.begin_outage(refusing=True)
    with pytest.raises(Unavailable):
        scene.do(host, host.etcd_client.put("k", b"2"), within_ms=50)
    scene.network.cut.add((host.name, "etcd"))
    scene.etcd.end_outage()
    with pytest.raises(Unavailable):  # who cannot connect knows that nothing was done
        scene.do(host, host.etcd_client.put("k", b"2"), within_ms=DEADLINE_MS / 2)
    scene.network.cut.clear()
    scene.do(host, host.etcd_client.put("k", b"3"))
    assert scene.values() == [b"3"]


def test_etcd_applies_no_write_during_a_silent_outage(scene: Scene) -> None:
    hosts = [scene.host(f"a{number}") for number in range(20)]
    scene.etcd.begin_outage(refusing=False)
    for number, host in enumerate(hosts):
        with pytest.raises(OutcomeUnknown):
            scene.do(host, host.etcd_client.put(f"k/{number}", b"1"))
    assert not scene.values("k/")
    scene.etcd.end_outage()
    scene.run(HONEST.late_ms + 100)
    assert 0 < len(scene.values("k/")) < 20  # some were on their way
    assert {kind for kind, _ in scene.told} == {
        EventKind.ETCD_AWAY,
        EventKind.ETCD_BACK,
        EventKind.LATE,
    }


# --- leases ---------------------------------------------------------------------------------------


def test_unrenewed_lease_expires_after_its_ttl_and_deletes_its_keys(
    scene: Scene, host: Computer
) -> None:
    lease, ttl_s = scene.do(host, host.etcd_client.grant(3))
    scene.do(host, host.etcd_client.put("k", b"1", lease))
    scene.run(ttl_s * 1000 - 200)
    assert scene.values()
    scene.run(HONEST.slack_ms + 200)
    assert not scene.values()
    assert scene.told == [(EventKind.LEASE_EXPIRED, host.name)]


def test_lease_ttl_is_reset_after_an_etcd_outage(scene: Scene, host: Computer) -> None:
    lease, ttl_s = scene.do(host, host.etcd_client.grant(3))
    scene.run(ttl_s * 1000 - 200)
    scene.etcd.begin_outage()
    scene.run(10_000)
    scene.etcd.end_outage()
    scene.run(ttl_s * 1000 - 200)
    assert scene.do(host, scene.do(host, host.etcd_client.renewals(lease)).renew(0.5)) == ttl_s


# --- watches --------------------------------------------------------------------------------------


def test_watcher_receives_all_changes_in_order_despite_loss_and_reordering(
    scene: Scene, host: Computer
) -> None:
    scene.network.profile = LinkProfile(late=0.3, late_ms=120.0, loss=0.1)
    listings: list[Listing] = []
    heard: list[Changed] = []

    def deliver(news: Listing | tuple[Changed, ...]) -> None:
        if isinstance(news, Listing):
            listings.append(news)
        else:
            heard.extend(news)

    scene.begin(host, Watcher(host.etcd_client, "k/", deliver, DEADLINE_MS).run())
    scene.run(5_000)
    for number in range(100):
        scene.etcd.transact("", (), (Put("k/a", b"%d" % number), Put("k/b", b"%d" % number)))
        scene.put("other", b"")
        scene.run(7)
    scene.run(10_000)
    assert len(listings) == 1
    assert [change.value for change in heard] == [b"%d" % (n // 2) for n in range(200)]
    revisions = [change.mod_revision for change in heard]
    assert revisions == sorted(revisions)


# --- the same requests to a real one --------------------------------------------------------------

KEYS: Final = tuple(f"/likeness/k{number}" for number in range(5))
STEPS: Final = 250

Ask = Callable[[KeyValueStore, Sequence[int]], Coroutine[Any, Any, Any]]
"""Is given an etcd client, and its leases in the order they were granted; the first is none."""


class Twins:
    """A real and a simulated etcd, both new, that are asked the same."""

    def __init__(self, real: KeyValueStore) -> None:
        self.scene = Scene()
        self._host = self.scene.host()
        self._real = real
        self.leases = [(0, 0)]

    async def ask(self, ask: Ask) -> Any:
        """What both answer."""
        told: list[Any] = []
        for which, etcd_client in enumerate((self._real, self._host.etcd_client)):
            leases = [each[which] for each in self.leases]
            work = ask(etcd_client, leases)
            try:
                answer = self.scene.do(self._host, work) if which else await work
            except (LeaseGone, Compacted) as refused:
                answer = type(refused)
            told.append(alike(answer, leases))
        assert told[1] == told[0]
        return told[0]

    async def grant(self) -> None:
        real, _ = await self._real.grant(600)
        simulated, _ = self.scene.do(self._host, self._host.etcd_client.grant(600))
        self.leases.append((real, simulated))


def alike(answer: Any, leases: list[int]) -> Any:
    """An answer with the numbers of its leases."""

    def pair(each: KeyValue) -> KeyValue:
        return msgspec.structs.replace(each, lease=leases.index(each.lease))

    match answer:
        case Outcome(_, _, found):
            found = {key: pair(each) for key, each in found.items()}
            return msgspec.structs.replace(answer, found=found)
        case Listing(_, pairs):
            return msgspec.structs.replace(answer, pairs=tuple(map(pair, pairs)))
    return answer


def operations(draw: random.Random, lease: int) -> tuple[Operation, ...]:
    """A few, of different keys but for reads: etcd takes no two writes of one key."""
    made: list[Operation] = []
    for key in draw.sample(KEYS, draw.randint(0, 3)):
        put = Put(key, draw.randbytes(2), lease)
        choices: tuple[Operation, ...] = (put, Delete(key), Get(key))
        made.append(draw.choice(choices))
    return (*made, Get(draw.choice(KEYS)))


def transaction(draw: random.Random, revision: int, leases: int) -> Ask:
    """One that may hold or not, with one of so many leases, which may exist or not."""
    guards = [
        Unchanged(key, draw.choice([0, 0, revision, max(0, revision - draw.randint(0, 6))]))
        for key in draw.sample(KEYS, draw.randint(0, 2))
    ]
    number, seed = draw.randrange(leases), draw.random()

    def ask(etcd_client: KeyValueStore, leases: Sequence[int]) -> Coroutine[Any, Any, Outcome]:
        again = random.Random(seed)
        then, otherwise = operations(again, leases[number]), operations(again, leases[number])
        return etcd_client.transact(guards, then, otherwise)

    return ask


async def revoke(number: int, etcd_client: KeyValueStore, leases: Sequence[int]) -> None:
    await etcd_client.revoke(leases[number])


async def history(start: int, etcd_client: KeyValueStore, _: Sequence[int]) -> tuple[Changed, ...]:
    """All changes from a revision on."""
    watching = await etcd_client.watch("/likeness/", start)
    changes: tuple[Changed, ...] = ()
    while (more := await watching.read(0.5)) is not None:
        changes += more
    watching.close()
    return changes


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(4))
async def test_simulated_etcd_matches_real_etcd_on_random_requests(
    tmp_path: Path, seed: int
) -> None:
    draw = random.Random(seed)
    with EtcdCluster(tmp_path, size=1) as etcd:
        real = RealEtcdClient(etcd.endpoints, 5_000)
        twins = Twins(real)
        outcomes: list[Outcome] = []
        refused = 0
        for _ in range(STEPS):
            step, last = draw.random(), outcomes[-1].revision if outcomes else 0
            if step < 0.04:
                await twins.grant()
            elif step < 0.08 and len(twins.leases) > 1:
                await twins.ask(partial(revoke, draw.randrange(1, len(twins.leases))))
            elif step < 0.2:
                await twins.ask(lambda etcd_client, _: etcd_client.list("/likeness/"))
            else:
                answer = await twins.ask(transaction(draw, last, len(twins.leases)))
                if answer is LeaseGone:
                    refused += 1
                else:
                    outcomes.append(answer)
        assert refused
        assert {outcome.succeeded for outcome in outcomes} == {True, False}
        assert len(await twins.ask(partial(history, 1))) > STEPS / 4
        last = (await twins.ask(transaction(draw, last, 1))).revision
        etcd.compact(last)
        twins.scene.etcd.keyspace.compact()
        heard = [await twins.ask(partial(history, last + more)) for more in (-1, 0, 1)]
        assert heard[0] is Compacted
        assert heard[2] == ()
        twins.scene.over()
        await real.close()
