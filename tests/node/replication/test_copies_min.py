"""Changes of `copies_min` (E7)."""

import pytest

from node.replication.interface import CopiesMinRequested
from tests.node.replication.world import SimulatedCluster

SITES = {"a": ["a1", "a2", "a3"], "b": ["b1", "b2", "b3"]}


def serving(copies_min):
    world = SimulatedCluster(SITES, copies_min=copies_min)
    world.elect("a1")
    return world


def request(world, copies_min, leader="a1"):
    world.step(leader, CopiesMinRequested(copies_min))
    return world.leading(leader).move_refused


def lose_standby(world, for_ms=3_000):
    for name in SITES["b"]:
        world.crash(name)
    world.run(for_ms)


def commits(world):
    before = world.checker.last_committed
    world.propose(world.serving()[0])
    world.run(300)
    return world.checker.last_committed > before


def test_E7_raised_copies_min_stops_commits_on_one_site_until_it_is_lowered():
    world = serving(2)
    assert not request(world, 3)
    assert "in progress" in request(world, 4)
    assert commits(world)
    lose_standby(world)
    assert not commits(world)
    assert not request(world, 2)
    assert commits(world)


@pytest.mark.parametrize("for_ms", [600, 3_000], ids=["suspected", "evicted"])
def test_E7_copies_min_that_the_responding_members_cannot_meet_is_refused(for_ms):
    world = serving(2)
    assert "at least 1" in request(world, 0)
    assert "cannot be met" in request(world, 5)
    lose_standby(world, for_ms)
    assert "cannot be met" in request(world, 3)
    world.run(3_000)
    assert commits(world)


def test_E7_leader_that_cannot_commit_its_first_entry_can_lower_copies_min():
    world = serving(3)
    world.crash("a1", refuse=True)
    lose_standby(world)
    assert not world.serving()
    (leader,) = (name for name in world.live() if world.replica(name).role.role == "leader")
    assert not request(world, 2, leader)
    world.run_until(world.serving)
    assert commits(world)


@pytest.mark.parametrize("is_late", [False, True])
def test_E7_change_of_a_failed_leader_counts_only_if_it_precedes_the_election(is_late):
    world = serving(2)
    request(world, 3)
    transaction = world.requests.pop()
    world.crash("a1", refuse=True)
    if is_late:
        world.run_until(world.serving)
    world.execute(transaction)
    world.run_until(world.serving)
    successor = world.leading(world.serving()[0])
    expected = 2 if is_late else 3
    assert successor.configuration.copies_min == world.etcd.configuration.copies_min == expected
