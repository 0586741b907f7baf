"""Forced promotion: loss preview, confirmation, fencing and the loss report."""

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.configuration import Configuration, ReplicaId, SwitchRefused
from deploy.operations import forced_promotion
from deploy.operations.forced_promotion import Promotion, PromotionResult
from deploy.operations.promotion_rules import (
    ConcurrentChange,
    check_loss,
    choose_survivors,
    plan_promotion,
    reference_warning,
    split_by_site,
)
from kessai_wire.control_pb2 import FenceReply
from node.ledger.references import FAILOVER_GAP
from tests.deploy.fakes import FakeNode, FakeSites, fence, record, status, two_sites
from tests.etcd_cluster import EtcdCluster

BY = "kumi@counter"
OLD = ("a1", "a2", "a3")


class ScriptedOperator:
    """A person who types the names of these sites, and remembers which were asked for."""

    def __init__(self, *names: str) -> None:
        self.asked: list[str] = []
        self._names = names

    def __call__(self, question: str, site: str) -> bool:
        self.asked.append(site)
        return site in self._names


def node(name: str) -> FakeNode:
    """Site a has settled up to 45, site b has the log up to 42 and knows that 40 are committed."""
    says = status(name, leads=name == "a1")
    says.mode = "degraded"
    if name[0] == "a":
        says.commit_index = 45
        holds = tuple(record(index) for index in range(38, 46))
        return FakeNode(says, fenced=fence(name, index=45), holds=holds)
    reply = fence(name, index=42)
    reply.commit_index = 40
    return FakeNode(says, fenced=reply)


def promote(two: FakeSites, person: ScriptedOperator, keep: Path) -> PromotionResult:
    return Promotion(two.topology, "b", BY, person, keep, report=two.said.append).run()


def keys(path: Path | None) -> list[str]:
    assert path is not None
    return [json.loads(line)["key"] for line in path.read_text().splitlines()]


def lost(done: PromotionResult) -> list[str]:
    """The keys on the final list."""
    assert done.lost is not None
    return keys(done.lost.path)


def test_forced_promotion_previews_the_loss_confirms_fences_and_promotes(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    """A forced failover shows the data loss, asks to confirm, blocks the old site, and switches."""
    person = ScriptedOperator("b")
    with two_sites(etcd, node, standby=()) as two:
        done = promote(two, person, tmp_path)
        assert person.asked == ["b"]
        assert done.fenced
        assert done.survivors == ("b1/db1", "b2/db2", "b3/db3")
        # Before the fence, what b does not know to be committed; after it, what its logs lack.
        assert two.said[0].startswith("site b lacks 5 settlements above index 40, 5 of them appr")
        assert "site a is still serving" in two.said[1]
        assert "upgrade finish" in two.said[2]  # these nodes write log format 1
        assert done.lost is not None
        assert (done.lost.count, done.lost.amounts_minor) == (3, {"JPY": 300})
        assert keys(done.lost.path) == ["k43", "k44", "k45"]
        assert list(tmp_path.iterdir()) == [done.lost.path]

        found = two.written()
        assert found.configuration is not None
        assert found.revision == done.revision
        assert found.configuration.active_site == "b"
        assert found.configuration.in_sync["a"] == frozenset()
        assert {str(each) for each in found.configuration.active_set} == set(done.survivors)
        assert found.configuration.given_up == {ReplicaId(name, f"d{name}") for name in OLD}
        promoted, given_up = two.events()
        assert (promoted.source, promoted.kind) == (BY, "promotion-with-loss")
        assert (given_up.source, given_up.kind) == (BY, "given-up")
        assert done.lost.sha256 in given_up.why
        assert "3 settlements above index 42" in given_up.why
        (epoch,) = two.nodes["a2"].asked
        assert isinstance(epoch, int)
        assert epoch < done.revision
        assert found.leader is None


def test_forced_promotion_loses_no_more_of_the_standbys_log_than_its_preview_showed(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    """The replicas that answer the fence may have less than those that answered the preview."""
    with two_sites(etcd, node, standby=()) as two:
        for name in ("b1", "b2", "b3"):
            two.nodes[name].fenced = fence(name, index=39)
        with pytest.raises(SwitchRefused, match=r"index 40 in the preview.* only 39"):
            promote(two, ScriptedOperator("b"), tmp_path)
        found = two.written()
        assert found.configuration.active_site == "a"
        assert found.leader is None  # the key was given back

        for name in ("b1", "b2", "b3"):
            two.nodes[name].says.commit_index = 39
        assert promote(two, ScriptedOperator("b"), tmp_path).to_site == "b"


def test_forced_site_promotion_retries_after_a_concurrent_leader_election(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    with two_sites(etcd, node, standby=()) as two:

        def elected_again(count: int) -> None:
            if count == 1:  # after the first fence a leader of site a wins, and settles one more
                two.take_key("a3")
                two.nodes["a3"].says.commit_index = 46
                two.nodes["a3"].fenced = fence("a3", index=46)
                two.nodes["a3"].holds = (*two.nodes["a3"].holds, record(46))

        two.nodes["a3"].on_fence = elected_again
        done = promote(two, ScriptedOperator("b"), tmp_path)
        assert any(line.startswith("retrying: another leader was elected") for line in two.said)
        assert lost(done) == ["k43", "k44", "k45", "k46"]
        assert len(two.nodes["a3"].asked) == 2
        assert [event.kind for event in two.events()] == ["promotion-with-loss", "given-up"]


def test_failover_loss_report_is_not_read_from_a_node_whose_disk_was_replaced(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    """A forced failover does not take its list of lost payments from a node with a swapped disk."""
    with two_sites(etcd, node, standby=()) as two:

        def back_with_a_new_disk(count: int) -> None:
            two.nodes["a3"].says.disk_id = "another"

        # The first to be asked for the list: its log is the longest.
        two.nodes["a3"].fenced = fence("a3", index=46)
        two.nodes["a3"].on_fence = back_with_a_new_disk
        two.nodes["a3"].holds = (record(50),)
        done = promote(two, ScriptedOperator("b"), tmp_path)
        assert lost(done) == ["k43", "k44", "k45"]
        assert "a3, which may have more, gave no report (its disk was replaced" in (
            two.events()[1].why
        )


def test_forced_failover_does_not_reuse_its_data_loss_preview_as_the_final_report(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    """If the old site's disks are gone, the earlier estimate of lost payments is not final."""
    with two_sites(etcd, node, standby=()) as two:

        def back_with_new_disks(count: int) -> None:
            for name in OLD:
                two.nodes[name].says.disk_id = "another"

        two.nodes["a1"].on_fence = back_with_new_disks
        done = promote(two, ScriptedOperator("b"), tmp_path)
        assert done.lost is None
    (shown,) = tmp_path.iterdir()
    assert shown.name.endswith("-preview.jsonl")
    assert len(keys(shown)) == 5


def test_forced_failover_completes_when_the_loss_report_cannot_be_written(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    with two_sites(etcd, node, standby=()) as two:

        def no_folder(count: int) -> None:
            keep = tmp_path / "keep"
            for path in keep.iterdir():
                path.unlink()
            keep.rmdir()
            keep.write_text("a file where the folder was")

        two.nodes["a1"].on_fence = no_folder
        done = promote(two, ScriptedOperator("b"), tmp_path / "keep")
        assert done.lost is None
        assert "gave no report" in two.events()[1].why


def test_forced_failover_needs_confirmation_that_the_unreachable_site_is_off(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    with two_sites(etcd, node, standby=(), silent=OLD) as two:
        person = ScriptedOperator("b")
        with pytest.raises(SwitchRefused, match="not confirmed that site a is off"):
            promote(two, person, tmp_path)
        assert person.asked == ["b", "a"]
        assert two.written().leader is None  # the key was given back
        assert two.said[0] == (
            "site a is unreachable: what site b lacks cannot be listed. "
            "Site b is at index 40; the commit index of site a is unknown"
        )
        done = promote(two, ScriptedOperator("b", "a"), tmp_path)
        assert not done.fenced
        assert done.lost is None
        promoted, given_up = two.events()
        assert "confirmed to be off by kumi@counter" in promoted.why
        assert "without a loss report" in given_up.why
    assert list(tmp_path.iterdir()) == []


# --- the list, kept for the books -----------------------------------------------------------------


def test_failover_loss_report_is_saved_with_its_totals_and_checksum(tmp_path: Path) -> None:
    lines = [record(1), record(2), record(3, outcome=2), record(4, currency="USD")]
    path = tmp_path / "given-up" / "a-to-b.jsonl"
    found = forced_promotion.write(7, iter(lines), path)
    assert (found.count, found.approved) == (4, 3)
    assert found.amounts_minor == {"JPY": 200, "USD": 100}
    assert path.read_text().splitlines() == lines
    assert found.sha256 == hashlib.sha256(path.read_bytes()).hexdigest()
    assert found.words() == (
        f"4 settlements above index 7, 3 of them approved (JPY 200, USD 100); keys in {path} "
        f"(SHA-256 {found.sha256})"
    )


def test_interrupted_failover_loss_report_leaves_the_previous_file_intact(tmp_path: Path) -> None:
    def breaks() -> Iterator[str]:
        yield record(1)
        raise RuntimeError("gone")

    path = tmp_path / "list.jsonl"
    path.write_text("of earlier")
    with pytest.raises(RuntimeError, match="gone"):
        forced_promotion.write(7, breaks(), path)
    assert path.read_text() == "of earlier"


# --- what is decided once both sites were sent a fence --------------------------------------------

SITES = {name: name[0] for name in ("a1", "a2", "a3", "b1", "b2", "b3")}


def replicas(*names: str) -> frozenset[ReplicaId]:
    """Replicas of these nodes, each on its first disk."""
    return frozenset(ReplicaId(name, f"d{name}") for name in names)


DEGRADED = Configuration("id", "a", {"a": replicas("a1", "a2", "a3"), "b": frozenset()}, 2)


def promise(node: str, epoch: int = 5, index: int = 10, commit: int = 9) -> FenceReply:
    return FenceReply(
        promised=True, disk_id=f"d{node}", last_epoch=epoch, last_index=index, commit_index=commit
    )


@pytest.mark.parametrize(
    ("names", "holds"), [("a1 a2 b1", True), ("a2 b1", False), ("b1 b2 b3", False)]
)
def test_old_site_is_fenced_once_two_of_its_three_replicas_accept(names: str, holds: bool) -> None:
    """The old site can no longer commit once two of its three replicas reject its leader."""
    found = {name: promise(name) for name in names.split()}
    assert split_by_site(found, SITES, "b").holds(DEGRADED) is holds
    for each in found.values():
        each.disk_id = "another"
    assert not split_by_site(found, SITES, "b").holds(DEGRADED)


def test_forced_failover_treats_a_refused_fence_request_as_a_concurrent_election() -> None:
    """If a replica already follows a newer leader, the forced failover sees a concurrent change."""
    later = FenceReply(promised=False)
    with pytest.raises(ConcurrentChange, match="a later epoch"):
        split_by_site({"a1": promise("a1"), "a2": later}, SITES, "b")


def test_failover_loss_report_prefers_the_replica_with_the_most_recent_log() -> None:
    """Lost payments are read from the old site's replica with the most complete log."""
    found = {
        "a1": promise("a1", 5, 40, 39),
        "a2": promise("a2", 6, 12, 8),
        "a3": promise("a3", 6, 12, 11),
    }
    donors = split_by_site(found, SITES, "b").donors()
    assert [node for node, _ in donors] == ["a3", "a2", "a1"]


def test_promotion_puts_surviving_replicas_in_sync_and_discards_the_old_sites_disks() -> None:
    """A forced failover keeps the responding standby replicas and discards the old site's."""
    fencing = split_by_site({name: promise(name) for name in ("a1", "a2", "b1", "b2")}, SITES, "b")
    ends, configuration = plan_promotion(DEGRADED, "b", fencing, replicas("a3"))
    assert ends.survivors == configuration.active_set == replicas("b1", "b2")
    assert configuration.given_up == replicas("a1", "a2", "a3")
    with pytest.raises(SwitchRefused, match="no replica of site b answers: start its nodes first"):
        plan_promotion(DEGRADED, "b", split_by_site({"a1": promise("a1")}, SITES, "b"), frozenset())


@pytest.mark.parametrize(
    ("configuration", "to", "words"),
    [
        (None, "b", "never initialised"),
        (DEGRADED, "a", "site a is already active"),
        (DEGRADED.with_set("b", replicas("b1", "b2")), "b", "nothing would be lost"),
    ],
)
def test_forced_promotion_is_refused_when_impossible_or_unnecessary(
    configuration: Configuration | None, to: str, words: str
) -> None:
    """The pre-check of a failover with data loss refuses one that cannot work or is not needed."""
    with pytest.raises(SwitchRefused, match=words):
        check_loss(configuration, to)
    assert check_loss(DEGRADED, "b") == DEGRADED


@pytest.mark.parametrize(
    ("ends", "survivors", "index"),
    [
        ([("b1", 5, 10, 9), ("b2", 5, 10, 9), ("b3", 5, 10, 9)], "b1 b2 b3", 10),
        # What only the longest has is not sure to stay: of three two vote, of two one is enough.
        ([("b1", 5, 12, 9), ("b2", 5, 11, 9), ("b3", 5, 10, 9)], "b1 b2 b3", 11),
        ([("b1", 5, 12, 9), ("b2", 5, 11, 9)], "b1 b2", 11),
        # Who lacks what was committed may not be elected.
        ([("b1", 5, 12, 11), ("b2", 5, 12, 10), ("b3", 5, 8, 8)], "b1 b2", 12),
        # A long log of an older epoch is no proof, unless it knows of all that was committed.
        ([("b1", 6, 12, 11), ("b2", 5, 20, 9), ("b3", 6, 12, 11)], "b1 b3", 12),
        ([("b1", 6, 12, 11), ("b2", 5, 11, 11)], "b1 b2", 11),
        # A disk that was given up stays out.
        ([("b1", 5, 10, 9), ("b2", 5, 10, 9), ("a3", 6, 99, 99)], "b1 b2", 10),
        ([("a3", 5, 10, 9)], "", 0),
        ([], "", 0),
    ],
)
def test_promotion_selects_surviving_replicas_and_their_log_index_from_fence_replies(
    ends: list[tuple[str, int, int, int]], survivors: str, index: int
) -> None:
    """A forced failover keeps the standby replicas with the most complete logs."""
    found = choose_survivors({each[0]: promise(*each) for each in ends}, replicas("a3"))
    if not survivors:
        assert found is None
        return
    assert found is not None
    assert found.survivors == replicas(*survivors.split())
    assert found.index == index


def test_forced_failover_derives_the_sites_common_log_prefix_from_fence_replies() -> None:
    """A forced failover works out up to which log index the two sites surely agree."""
    ends = choose_survivors(
        {"b1": promise("b1", 5, 10, 8), "b2": promise("b2", 5, 10, 8)}, frozenset()
    )
    assert ends is not None
    # Another leader wrote the end of the third: perhaps over what these have uncommitted.
    others = (promise("a1", 5, 40, 39), promise("a1", 5, 9, 9), promise("a1", 7, 40, 39))
    assert [ends.shared_with(other) for other in others] == [10, 9, 8]


@pytest.mark.parametrize(
    ("log_format", "lost_entries", "warns"),
    [(4, 0, True), (5, FAILOVER_GAP, False), (5, FAILOVER_GAP + 1, True)],
)
def test_N2_promotion_warns_if_reference_numbers_may_repeat(log_format, lost_entries, warns):
    """A forced failover warns if new payments could get lost payments' reference numbers."""
    members = {"a": frozenset({ReplicaId("a1", "d")})}
    configuration = Configuration("c", "a", members, log_format=log_format)
    assert bool(reference_warning(configuration, lost_entries)) is warns
