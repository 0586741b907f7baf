"""The conditions under which a cluster can spare a damaged replica."""

import itertools

import pytest
from msgspec.structs import replace

from coordinator.configuration import Configuration, ReplicaId, is_write_quorum
from coordinator.records import LeaderRecord, NodeRecord, RebuildRecord
from node.rebuild import policy
from node.rebuild.policy import ClusterView, DiskIdentity

DAMAGED = DiskIdentity("c1", "d-a1")


def replica(node):
    """Return the replica id of a node with its default test disk."""
    return ReplicaId(node, f"d-{node}")


def record(node, **changed):
    """Build the etcd record of a ready node, with the given fields changed."""
    return replace(NodeRecord(node, f"d-{node}", node[0], "", "", 90, policy.READY), **changed)


def configuration(members, **options):
    """Build a cluster configuration in which the space-separated nodes are in sync."""
    sets = {site: frozenset(replica(n) for n in members.split() if n[0] == site) for site in "ab"}
    return Configuration("c1", "a", sets, **options)


def view(members="a2 a3", leader="a2", changed=None, lock=None, **options):
    """Build a cluster view for the rebuild policy.

    `changed` maps nodes to their records, or to None if they are not registered.
    """
    nodes = {node: record(node) for node in members.split()} | (changed or {})
    return ClusterView(
        configuration(members, **options),
        LeaderRecord(leader, f"d-{leader}", "a", "", "") if leader else None,
        {node: each for node, each in nodes.items() if each},
        lock,
    )


@pytest.mark.parametrize(
    "cluster",
    [view(), view("a2 a3 b1 b2 b3"), view("a1 a2 a3 a4", copies_min=3)],
    ids=["one site", "two sites", "copies_min forbids the eviction"],
)
def test_rebuild_is_allowed_with_enough_intact_copies(cluster):
    """A damaged node may wipe and rebuild its disk if enough other replicas are intact."""
    assert policy.cluster_blocker(cluster, "a1", DAMAGED) == ""


@pytest.mark.parametrize(
    ("cluster", "disk", "named"),
    [
        (ClusterView(None, None, {}), DAMAGED, "no configuration"),
        (view(), DiskIdentity(), "not known"),
        (view(), DiskIdentity("c2", "d-a1"), "c2"),
        (view(given_up=frozenset({replica("a1")})), DAMAGED, "forced failover"),
        (view("a2", copies_min=1), DAMAGED, "needs 2"),
        (view("a2 a3", copies_min=3), DAMAGED, "needs 3"),
        (view(changed={"a3": None}), DAMAGED, "found 1"),
        (view(changed={"a3": record("a3", health="halted: x")}), DAMAGED, "found 1"),
        (view(changed={"a3": record("a3", disk="empty")}), DAMAGED, "found 1"),
        (view("a2 a3 b1 b2", changed={"b1": None}), DAMAGED, "majority"),
        (view(leader=""), DAMAGED, "leader"),
        (view("a1 a2 a3", leader="a1"), DAMAGED, "is the leader"),
        (view("a1 a2 a3"), DAMAGED, "evicted"),
    ],
)
def test_blocked_rebuild_reports_its_reason(cluster, disk, named):
    """When a damaged node may not rebuild its disk, the policy says what prevents it."""
    assert named in policy.cluster_blocker(cluster, "a1", disk)


def test_rebuild_always_leaves_a_write_quorum_of_two_or_more_copies():
    """A damaged node wipes and rebuilds itself only if the others can commit without it."""
    others, allowed = ("a3", "b1", "b2", "b3"), 0
    for states in itertools.product(("intact", "down", "evicted"), repeat=len(others)):
        state = dict(zip(others, states, strict=True))
        members = " ".join(["a2", *(node for node in others if state[node] != "evicted")])
        cluster = view(members, changed={node: None for node in others if state[node] == "down"})
        intact = [replica("a2"), *(replica(node) for node in others if state[node] == "intact")]
        if not policy.cluster_blocker(cluster, "a1", DAMAGED):
            allowed += 1
            assert len(intact) >= 2
            assert is_write_quorum(cluster.configuration, intact)
    assert allowed


def test_rebuild_lock_is_free_only_when_its_holder_is_in_sync_with_a_new_disk():
    """The next node may rebuild only once the previous one is in sync on its new disk."""
    assert policy.is_lock_finished(view(lock=RebuildRecord("a3", "old")))
    assert not policy.is_lock_finished(view(lock=RebuildRecord("a3", "d-a3")))
    assert not policy.is_lock_finished(view(lock=RebuildRecord("a4", "old")))


def test_asynchronous_standby_is_caught_up_at_the_leaders_published_index():
    """A rebuilt asynchronous standby is done when it reaches the leader's last published index."""
    assert policy.is_caught_up(view(), replica("b1"), 90, asynchronous=True)
    assert not policy.is_caught_up(view(), replica("b1"), 89, asynchronous=True)
    assert not policy.is_caught_up(view(), replica("b1"), 90, asynchronous=False)
    assert not policy.is_caught_up(view(leader=""), replica("b1"), 90, asynchronous=True)
