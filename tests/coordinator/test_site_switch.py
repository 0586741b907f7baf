"""Planning and committing a site switchover (E5) or a forced failover (X4)."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from coordinator.configuration import (
    Configuration,
    ReplicaId,
    SwitchRefused,
    plan_forced_failover,
    plan_switchover,
)
from coordinator.election.transactions import state_from_outcome
from coordinator.etcd.client import EtcdClient
from coordinator.event_log import read_events
from coordinator.keyvalue import Get, OutcomeUnknown, Put
from coordinator.pause import pause, resume
from coordinator.runtime.clocks import new_event_stamp
from coordinator.site_switch import (
    Switched,
    commit_forced_failover,
    release_leader_key,
    seize_leader_key,
    switch_active_site,
)
from tests.coordinator.conftest import SessionHarness
from tests.coordinator.relay import Relay


def replicas(*names: str) -> frozenset[ReplicaId]:
    """Replicas of these nodes, each on its first disk."""
    return frozenset(ReplicaId(name, f"disk-{name}") for name in names)


BOTH = Configuration(
    "cluster-id", "a", {"a": replicas("a1", "a2", "a3"), "b": replicas("b1", "b2", "b3")}, 2
)


async def put(world: SessionHarness, configuration: Configuration) -> int:
    """Write the configuration and a leader key to etcd; return the configuration's revision."""
    await world.etcd_client.put(world.keys.leader, b"{}")
    return await world.etcd_client.put(world.keys.configuration, configuration.to_json())


async def stored(world: SessionHarness) -> tuple[Configuration, int, bool]:
    """Read from etcd the configuration, its revision, and whether a leader key exists."""
    keys = world.keys
    found = (
        await world.etcd_client.transact((), (Get(keys.configuration), Get(keys.leader)))
    ).found
    pair = found[keys.configuration]
    return Configuration.from_json(pair.value), pair.mod_revision, keys.leader in found


# --- What may be switched ---------------------------------------------------------------------


def test_E5_switchover_changes_only_the_active_site_in_the_configuration() -> None:
    planned = plan_switchover(BOTH, "b")
    assert planned == replace(BOTH, active_site="b")
    assert plan_switchover(planned, "a") == BOTH


@pytest.mark.parametrize(
    ("configuration", "to", "words"),
    [
        (BOTH, "a", "site a is already active"),
        (BOTH, "c", "no site c; there are a and b"),
        (Configuration("id", "a", {"a": replicas("a1")}, 1), "b", "no site b; there is a"),
        (
            BOTH.with_set("b", replicas("b1")),
            "b",
            "site b is not in sync: it has 1 in-sync replica, "
            "and a switchover needs 2 (copies_min 2); "
            "the leader in a readmits replicas as they catch up",
        ),
        (
            BOTH.with_set("b", ()),
            "b",
            "site b is not in sync: it has no in-sync replica, "
            "and a switchover needs 2 (copies_min 2)",
        ),
        (
            replace(BOTH, copies_min=3),
            "b",
            "it has 3 in-sync replicas, and a switchover needs 4 (copies_min 3)",
        ),
    ],
)
def test_E5_refused_switchover_states_the_reason(
    configuration: Configuration, to: str, words: str
) -> None:
    with pytest.raises(SwitchRefused) as refused:
        plan_switchover(configuration, to)
    assert words in refused.value.reason


def test_X4_forced_failover_discards_every_replica_of_the_old_site() -> None:
    """A forced failover marks all disks of the old site as unusable for the cluster.

    This includes non-members. Replicas that were discarded earlier stay discarded.
    """
    degraded = replace(BOTH.with_set("b", ()), given_up=replicas("old"))
    planned = plan_forced_failover(degraded, "b", replicas("b1"), replicas("evicted", "b1"))
    assert planned.active_site == "b"
    assert planned.in_sync == {"a": frozenset(), "b": replicas("b1")}
    assert planned.given_up == replicas("old", "a1", "a2", "a3", "evicted")


@pytest.mark.parametrize(
    ("configuration", "to", "survivors", "words"),
    [
        (BOTH, "b", replicas("b1", "b2"), "site b is in sync: use a normal switchover"),
        (BOTH.with_set("b", ()), "b", replicas(), "no replica is reachable in site b"),
        (
            BOTH.with_set("b", ()),
            "b",
            replicas("a1", "b1", "b2"),
            "replicas not eligible for promotion in site b: a1/disk-a1",
        ),
        (
            replace(BOTH.with_set("b", ()), given_up=replicas("b2")),
            "b",
            replicas("b1", "b2"),
            "replicas not eligible for promotion in site b: b2/disk-b2",
        ),
    ],
)
def test_X4_refused_forced_failover_states_the_reason(
    configuration: Configuration, to: str, survivors: frozenset[ReplicaId], words: str
) -> None:
    with pytest.raises(SwitchRefused) as refused:
        plan_forced_failover(configuration, to, survivors)
    assert words in refused.value.reason


# --- The transaction --------------------------------------------------------------------------


async def switched(
    world: SessionHarness, etcd_client: EtcdClient | None = None, **more: Any
) -> Switched:
    """Switch the active site to b as an operator, and return the result."""
    said = {"by": "taro", "why": "", "stamp": new_event_stamp(), **more}
    return await switch_active_site(etcd_client or world.etcd_client, world.cluster, "b", **said)


@pytest.mark.soak(ci=True)
async def test_E5_switchover_changes_the_site_deletes_the_leader_key_and_records_an_event(
    world: SessionHarness,
) -> None:
    await put(world, BOTH)
    done = await switched(world, why="a is on fire")
    assert done.configuration == plan_switchover(BOTH, "b")
    assert await stored(world) == (done.configuration, done.revision, False)
    (event,) = await read_events(world.etcd_client, world.cluster)
    assert (event.kind, event.source, event.site) == ("site-switch", "taro", "b")
    assert event.why == "site b is active instead of a: a is on fire"


async def test_E5_exactly_one_of_several_concurrent_switchovers_succeeds(
    world: SessionHarness,
) -> None:
    await put(world, BOTH)
    outcomes = await asyncio.gather(
        *(switched(world, by=f"by{number}") for number in range(4)), return_exceptions=True
    )
    made = [outcome for outcome in outcomes if isinstance(outcome, Switched)]
    told = [str(outcome) for outcome in outcomes if isinstance(outcome, SwitchRefused)]
    assert (len(made), len(told)) == (1, 3)
    assert all("made site b active" in words or "already active" in words for words in told)
    assert (await stored(world))[1] == made[0].revision
    assert len(await read_events(world.etcd_client, world.cluster)) == 1


async def test_E5_switchover_based_on_a_stale_configuration_revision_is_refused(
    world: SessionHarness,
) -> None:
    older = await put(world, BOTH)
    read = await world.etcd_client.transact((), (Get(world.keys.configuration),))
    newer = await put(world, BOTH.with_set("a", replicas("a1", "a2")))
    with pytest.raises(SwitchRefused, match=f"at revision {newer}, not {older}; check the status"):
        await switched(world, seen=state_from_outcome(world.keys, read))
    assert (await stored(world))[2]


async def test_pausing_failover_blocks_automatic_site_switches_but_not_manual_ones(world):
    await put(world, BOTH)
    assert await pause(world.etcd_client, world.cluster, "taro", "cabling", new_event_stamp())
    with pytest.raises(SwitchRefused, match="paused"):
        await switched(world, automatic=True)
    assert (await stored(world))[0] == BOTH
    assert (await switched(world)).configuration.active_site == "b"


async def test_failover_pause_and_resume_are_idempotent_and_name_the_operator(world):
    await put(world, BOTH)
    for changed in (True, False):
        assert (
            await pause(world.etcd_client, world.cluster, "taro", "", new_event_stamp()) is changed
        )
    for changed in (True, False):
        assert await resume(world.etcd_client, world.cluster, "jiro", new_event_stamp()) is changed
    found = sorted(
        (each.kind, each.source) for each in await read_events(world.etcd_client, world.cluster)
    )
    assert found == [("failover-paused", "taro"), ("failover-resumed", "jiro")]
    assert (await switched(world, automatic=True)).configuration.active_site == "b"


class RacingEtcdClient(EtcdClient):
    """Before the first transaction that writes, somebody else writes `value` to `key`."""

    key = ""
    value = b""

    async def transact(self, guards, then, otherwise=()):  # type: ignore[no-untyped-def]
        """Run the transaction, first making a competing write if it is the first guarded one."""
        if guards and self.key:
            key, self.key = self.key, ""
            await self.put(key, self.value)
        return await super().transact(guards, then, otherwise)


@pytest.mark.parametrize(
    ("meanwhile", "why"),
    [
        (BOTH.with_set("a", replicas("a1", "a2")), r"concurrent membership change: .* and retry"),
        (plan_switchover(BOTH, "b"), "a concurrent switchover made site b active"),
    ],
)
async def test_E5_concurrent_configuration_change_makes_the_switchover_fail(
    world: SessionHarness, meanwhile: Configuration, why: str
) -> None:
    await put(world, BOTH)
    etcd_client = RacingEtcdClient(world.etcd.endpoints, 800)
    etcd_client.key, etcd_client.value = world.keys.configuration, meanwhile.to_json()
    with pytest.raises(SwitchRefused, match=why):
        await switched(world, etcd_client)
    await etcd_client.close()
    found, _, led = await stored(world)
    assert (found, led) == (meanwhile, True)
    assert await read_events(world.etcd_client, world.cluster) == []


async def test_E5_switchover_is_refused_without_a_valid_configuration(
    world: SessionHarness,
) -> None:
    with pytest.raises(SwitchRefused, match="never initialised"):
        await switched(world)
    await world.etcd_client.transact((), (Put(world.keys.configuration, b"{"),))
    with pytest.raises(SwitchRefused, match="cannot be read"):
        await switched(world)


async def test_E5_switchover_with_a_lost_response_is_confirmed_by_its_event_key(
    world: SessionHarness,
) -> None:
    """If etcd's reply is lost, the event written with a site switchover proves it committed."""
    revision = await put(world, BOTH)
    async with Relay(world.etcd.endpoints[0]) as relay:
        etcd_client = EtcdClient([relay.endpoint, world.etcd.endpoints[1]], 300)
        await etcd_client.transact((), (Get(world.keys.configuration),))  # connected and checked
        planned = plan_switchover(BOTH, "b")

        async def losing(guards, then, otherwise=()):  # type: ignore[no-untyped-def]
            """Run the etcd transaction, dropping its response if it has guards."""
            if guards:
                relay.drop_responses()
            return await EtcdClient.transact(etcd_client, guards, then, otherwise)

        etcd_client.transact = losing  # type: ignore[method-assign]
        done = await switched(world, etcd_client)
        await etcd_client.close()
    assert done.configuration == planned
    assert done.revision > revision
    assert await stored(world) == (planned, done.revision, False)
    assert len(await read_events(world.etcd_client, world.cluster)) == 1


async def promote(
    world: SessionHarness,
    revision: int,
    planned: Configuration,
    epoch: int,
    *,
    etcd_client: EtcdClient | None = None,
    why: str = "",
) -> Switched:
    """Commit the planned forced failover as an operator."""
    return await commit_forced_failover(
        etcd_client or world.etcd_client,
        world.cluster,
        revision,
        planned,
        epoch=epoch,
        by="taro",
        why=why,
        stamp=new_event_stamp(),
    )


@pytest.mark.soak(ci=True)
async def test_E5_site_change_reports_an_unknown_outcome_if_all_responses_are_lost(
    world: SessionHarness,
) -> None:
    """If all of etcd's replies are lost, changing the active site raises `OutcomeUnknown`."""
    await put(world, BOTH)
    async with Relay(world.etcd.endpoints[0]) as relay:
        etcd_client = EtcdClient([relay.endpoint], 200)
        await etcd_client.transact((), (Get(world.keys.configuration),))
        told = asyncio.ensure_future(
            promote(world, 1, plan_switchover(BOTH, "b"), 1, etcd_client=etcd_client)
        )
        relay.drop_responses()
        with pytest.raises(OutcomeUnknown, match="may still commit: check `kessai status`"):
            await told
        await etcd_client.close()


async def promoting(world: SessionHarness) -> tuple[int, Configuration, int]:
    """Prepare a forced failover to out-of-sync site b; return its revision, plan and epoch."""
    degraded = BOTH.with_set("b", ())
    revision = await put(world, degraded)
    epoch = await seize_leader_key(
        world.etcd_client, world.cluster, "b", by="taro", stamp=new_event_stamp()
    )
    return revision, plan_forced_failover(degraded, "b", replicas("b1", "b2")), epoch


async def test_X4_forced_failover_stores_the_configuration_and_records_an_event(
    world: SessionHarness,
) -> None:
    revision, planned, epoch = await promoting(world)
    done = await promote(world, revision, planned, epoch, why="a burnt down")
    assert await stored(world) == (planned, done.revision, False)
    (event,) = await read_events(world.etcd_client, world.cluster)
    assert (event.kind, event.source, event.why) == ("promotion-with-loss", "taro", "a burnt down")


async def test_X4_forced_failover_is_refused_after_a_concurrent_membership_change(
    world: SessionHarness,
) -> None:
    asked = await promoting(world)
    await put(world, BOTH)
    with pytest.raises(SwitchRefused, match="concurrent membership change"):
        await promote(world, *asked)
    assert (await stored(world))[0] == BOTH


async def test_X4_forced_failover_is_refused_after_a_concurrent_election(
    world: SessionHarness,
) -> None:
    """A forced failover is refused if another leader was elected while it was being prepared.

    Even if that leader's key is gone again, its commits would be in no loss report.
    """
    revision, planned, epoch = await promoting(world)
    later = await seize_leader_key(
        world.etcd_client, world.cluster, "a", by="a1", stamp=new_event_stamp()
    )
    await release_leader_key(world.etcd_client, world.cluster, epoch)  # is another's: it stays
    for led in (True, False):
        assert (await stored(world))[2] is led
        with pytest.raises(SwitchRefused, match="another leader was elected concurrently"):
            await promote(world, revision, planned, epoch)
        await release_leader_key(world.etcd_client, world.cluster, later)
    assert (await stored(world))[0] == BOTH.with_set("b", ())
