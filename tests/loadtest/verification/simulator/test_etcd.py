"""The simulated etcd responds like a real one, and can delay or lose responses."""

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from coordinator.election.watch import Watcher
from coordinator.etcd.client import EtcdClient as RealEtcdClient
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
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.etcd_client import SimEtcdClient
from loadtest.verification.simulator.hosts.etcd_server import SimEtcd
from loadtest.verification.simulator.loop import SeededRandom, Timeline, VirtualLoop
from loadtest.verification.simulator.network import LinkProfile, Network
from loadtest.verification.simulator.plan import EtcdProfile
from tests.etcd_cluster import EtcdCluster

DEADLINE_MS: Final = 600
RELIABLE: Final = EtcdProfile(answer_lost=0.0, late=0.0)


@dataclass
class ClientHost:
    name: str
    loop: VirtualLoop
    etcd_client: SimEtcdClient


class EtcdHarness:
    """A fault-free simulated etcd, its client hosts and the events that they emit."""

    def __init__(self) -> None:
        self.events: list[tuple[EventKind, str]] = []
        self.timeline = Timeline()
        self.rngs = SeededRandom(1)
        self.network = Network(self.timeline, self.rngs, self.record_event, LinkProfile(late=0.0))
        self.etcd = SimEtcd(self.timeline, self.rngs, self.record_event, RELIABLE)
        self.network.attach(self.etcd)
        self.hosts: list[ClientHost] = []
        self.tasks: list[asyncio.Task[Any]] = []

    def close(self) -> None:
        """Kill every host's process."""
        for host in self.hosts:
            host.loop.kill()

    def record_event(self, kind: EventKind, who: str, detail: str) -> None:
        self.events.append((kind, who))

    def put(self, key: str, value: bytes) -> int:
        return self.etcd.transact("", (), (Put(key, value),)).revision

    def values(self, key: str = "k") -> list[bytes]:
        """Return the values stored under the prefix `key`."""
        return [pair.value for pair in self.etcd.keyspace.list(key).pairs]

    def host(self, name: str = "a1") -> ClientHost:
        """A host that has connected to etcd."""
        loop = VirtualLoop(name, self.timeline, self.rngs.of(name))
        host = ClientHost(
            name, loop, SimEtcdClient(self.etcd, self.network, name, loop, DEADLINE_MS)
        )
        self.network.attach(host)
        self.hosts.append(host)
        self.run_to_completion(host, host.etcd_client.list("k"))
        return host

    def start_task[T](self, host: ClientHost, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task in the host's process."""
        begun: list[asyncio.Task[T]] = []
        host.loop.enter(lambda: begun.append(host.loop.create_task(work)))
        self.tasks += begun  # a loop itself does not remember it
        return begun[0]

    def run_to_completion[T](
        self, host: ClientHost, work: Coroutine[Any, Any, T], within_ms: float = 10_000
    ) -> T:
        task = self.start_task(host, work)
        until = self.timeline.now + within_ms
        while not task.done():
            assert self.timeline.now < until
            self.run(1)
        return task.result()

    def run(self, ms: float) -> None:
        """Advance virtual time by `ms`."""
        self.timeline.run(self.timeline.now + ms)


@pytest.fixture
def harness() -> Iterator[EtcdHarness]:
    """Yield a harness around a simulated etcd server."""
    harness = EtcdHarness()
    yield harness
    harness.close()


@pytest.fixture
def host(harness: EtcdHarness) -> ClientHost:
    return harness.host()


# --- outcomes -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("profile", "kind"),
    [
        (replace(RELIABLE, answer_lost=1.0), EventKind.ANSWER_LOST),
        (replace(RELIABLE, late=1.0), EventKind.LATE),
    ],
)
def test_etcd_write_takes_effect_after_the_client_times_out(
    harness: EtcdHarness, host: ClientHost, profile: EtcdProfile, kind: EventKind
) -> None:
    harness.etcd.profile = profile
    with pytest.raises(OutcomeUnknown):
        harness.run_to_completion(host, host.etcd_client.put("k", b"1"))
    harness.run(RELIABLE.late_ms + 100)
    assert harness.values() == [b"1"]
    assert harness.events == [(kind, host.name)]


def test_etcd_client_reports_unavailable_quickly_when_it_cannot_connect(
    harness: EtcdHarness, host: ClientHost
) -> None:
    harness.etcd.begin_outage(refusing=True)
    with pytest.raises(Unavailable):
        harness.run_to_completion(host, host.etcd_client.put("k", b"2"), within_ms=50)
    harness.network.cut.add((host.name, "etcd"))
    harness.etcd.end_outage()
    with pytest.raises(Unavailable):  # who cannot connect knows that nothing was done
        harness.run_to_completion(host, host.etcd_client.put("k", b"2"), within_ms=DEADLINE_MS / 2)
    harness.network.cut.clear()
    harness.run_to_completion(host, host.etcd_client.put("k", b"3"))
    assert harness.values() == [b"3"]


def test_etcd_applies_no_write_during_a_silent_outage(harness: EtcdHarness) -> None:
    hosts = [harness.host(f"a{number}") for number in range(20)]
    harness.etcd.begin_outage(refusing=False)
    for number, host in enumerate(hosts):
        with pytest.raises(OutcomeUnknown):
            harness.run_to_completion(host, host.etcd_client.put(f"k/{number}", b"1"))
    assert not harness.values("k/")
    harness.etcd.end_outage()
    harness.run(RELIABLE.late_ms + 100)
    assert 0 < len(harness.values("k/")) < 20  # some were on their way
    assert {kind for kind, _ in harness.events} == {
        EventKind.ETCD_AWAY,
        EventKind.ETCD_BACK,
        EventKind.LATE,
    }


# --- leases ---------------------------------------------------------------------------------------


def test_unrenewed_lease_expires_after_its_ttl_and_deletes_its_keys(
    harness: EtcdHarness, host: ClientHost
) -> None:
    lease, ttl_s = harness.run_to_completion(host, host.etcd_client.grant(3))
    harness.run_to_completion(host, host.etcd_client.put("k", b"1", lease))
    harness.run(ttl_s * 1000 - 200)
    assert harness.values()
    harness.run(RELIABLE.slack_ms + 200)
    assert not harness.values()
    assert harness.events == [(EventKind.LEASE_EXPIRED, host.name)]


def test_lease_ttl_is_reset_after_an_etcd_outage(harness: EtcdHarness, host: ClientHost) -> None:
    lease, ttl_s = harness.run_to_completion(host, host.etcd_client.grant(3))
    harness.run(ttl_s * 1000 - 200)
    harness.etcd.begin_outage()
    harness.run(10_000)
    harness.etcd.end_outage()
    harness.run(ttl_s * 1000 - 200)
    assert (
        harness.run_to_completion(
            host, harness.run_to_completion(host, host.etcd_client.open_renewals(lease)).renew(0.5)
        )
        == ttl_s
    )


# --- watches --------------------------------------------------------------------------------------


def test_etcd_watch_delivers_all_changes_in_order_despite_loss_and_reordering(
    harness: EtcdHarness, host: ClientHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(harness.etcd.keyspace, "compact", lambda: None)  # it may force a relist
    harness.network.profile = LinkProfile(late=0.3, late_ms=120.0, loss=0.1)
    listings: list[Listing] = []
    received: list[Changed] = []

    def deliver(news: Listing | tuple[Changed, ...]) -> None:
        """Record a listing or a batch of changes from the watcher."""
        if isinstance(news, Listing):
            listings.append(news)
        else:
            received.extend(news)

    harness.start_task(host, Watcher(host.etcd_client, "k/", deliver, DEADLINE_MS).run())
    harness.run(5_000)
    for number in range(100):
        harness.etcd.transact("", (), (Put("k/a", b"%d" % number), Put("k/b", b"%d" % number)))
        harness.put("other", b"")
        harness.run(7)
    harness.run(10_000)
    assert len(listings) == 1
    assert [change.value for change in received] == [b"%d" % (n // 2) for n in range(200)]
    revisions = [change.mod_revision for change in received]
    assert revisions == sorted(revisions)


# --- the same requests to a real one --------------------------------------------------------------

KEYS: Final = tuple(f"/likeness/k{number}" for number in range(5))
STEPS: Final = 250

EtcdRequest = Callable[[KeyValueStore, Sequence[int]], Coroutine[Any, Any, Any]]
"""Takes a client and its leases in the order of their grants; the first is 0, no lease."""


class EtcdPair:
    """A real and a simulated etcd, both empty, that receive the same requests."""

    def __init__(self, real: KeyValueStore) -> None:
        self.harness = EtcdHarness()
        self._host = self.harness.host()
        self._real = real
        self.leases = [(0, 0)]

    async def compare(self, ask: EtcdRequest) -> Any:
        """Send a request to both servers, assert equal responses and return one."""
        responses: list[Any] = []
        for which, etcd_client in enumerate((self._real, self._host.etcd_client)):
            leases = [each[which] for each in self.leases]
            work = ask(etcd_client, leases)
            try:
                answer = self.harness.run_to_completion(self._host, work) if which else await work
            except (LeaseGone, Compacted) as refused:
                answer = type(refused)
            responses.append(normalise_leases(answer, leases))
        assert responses[1] == responses[0]
        return responses[0]

    async def grant(self) -> None:
        """Grant a lease on both the real and the simulated etcd, and record the two IDs."""
        real, _ = await self._real.grant(600)
        simulated, _ = self.harness.run_to_completion(self._host, self._host.etcd_client.grant(600))
        self.leases.append((real, simulated))


def normalise_leases(answer: Any, leases: list[int]) -> Any:
    """Replace a response's lease IDs with their positions in `leases`."""

    def pair(each: KeyValue) -> KeyValue:
        """Replace a key-value pair's lease ID with its position in `leases`."""
        return msgspec.structs.replace(each, lease=leases.index(each.lease))

    match answer:
        case Outcome(_, _, found):
            found = {key: pair(each) for key, each in found.items()}
            return msgspec.structs.replace(answer, found=found)
        case Listing(_, pairs):
            return msgspec.structs.replace(answer, pairs=tuple(map(pair, pairs)))
    return answer


def random_operations(draw: random.Random, lease: int) -> tuple[Operation, ...]:
    """Return random operations. Writes have distinct keys, as etcd requires."""
    made: list[Operation] = []
    for key in draw.sample(KEYS, draw.randint(0, 3)):
        put = Put(key, draw.randbytes(2), lease)
        choices: tuple[Operation, ...] = (put, Delete(key), Get(key))
        made.append(draw.choice(choices))
    return (*made, Get(draw.choice(KEYS)))


def random_transaction(draw: random.Random, revision: int, leases: int) -> EtcdRequest:
    """Return a transaction whose guards may fail and whose lease may be revoked."""
    guards = [
        Unchanged(key, draw.choice([0, 0, revision, max(0, revision - draw.randint(0, 6))]))
        for key in draw.sample(KEYS, draw.randint(0, 2))
    ]
    number, seed = draw.randrange(leases), draw.random()

    def send(etcd_client: KeyValueStore, leases: Sequence[int]) -> Coroutine[Any, Any, Outcome]:
        """Send a request to both servers, assert equal responses and return one."""
        again = random.Random(seed)
        then, otherwise = (
            random_operations(again, leases[number]),
            random_operations(again, leases[number]),
        )
        return etcd_client.transact(guards, then, otherwise)

    return send


async def revoke(number: int, etcd_client: KeyValueStore, leases: Sequence[int]) -> None:
    """Revoke the lease at position `number` in `leases`."""
    await etcd_client.revoke(leases[number])


async def history(start: int, etcd_client: KeyValueStore, _: Sequence[int]) -> tuple[Changed, ...]:
    """Return the key changes that an etcd watch from revision `start` delivers."""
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
        twins = EtcdPair(real)
        outcomes: list[Outcome] = []
        refused = 0
        for _ in range(STEPS):
            step, last = draw.random(), outcomes[-1].revision if outcomes else 0
            if step < 0.04:
                await twins.grant()
            elif step < 0.08 and len(twins.leases) > 1:
                await twins.compare(partial(revoke, draw.randrange(1, len(twins.leases))))
            elif step < 0.2:
                await twins.compare(lambda etcd_client, _: etcd_client.list("/likeness/"))
            else:
                answer = await twins.compare(random_transaction(draw, last, len(twins.leases)))
                if answer is LeaseGone:
                    refused += 1
                else:
                    outcomes.append(answer)
        assert refused
        assert {outcome.succeeded for outcome in outcomes} == {True, False}
        assert len(await twins.compare(partial(history, 1))) > STEPS / 4
        last = (await twins.compare(random_transaction(draw, last, 1))).revision
        etcd.compact(last)
        twins.harness.etcd.keyspace.compact()
        received = [await twins.compare(partial(history, last + more)) for more in (-1, 0, 1)]
        assert received[0] is Compacted
        assert received[2] == ()
        twins.harness.close()
        await real.close()
