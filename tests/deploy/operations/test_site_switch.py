"""Planned switches through the leader, direct ones without, and refusals."""

from collections.abc import Callable

import msgspec
import pytest

from coordinator.configuration import SwitchRefused
from deploy.operations import site_switch
from kessai_wire import control_pb2 as pb
from tests.deploy.fakes import FakeNode, FakeSites, status, two_sites
from tests.etcd_cluster import EtcdCluster

BY = "kumi@counter"
A_SITE = ("a1", "a2", "a3")


def led(on_switch: Callable[[str], pb.MoveReply], reason: str = "") -> Callable[[str], FakeNode]:
    """A node factory in which a1 leads and handles SwitchSite with `on_switch`."""

    def make(name: str) -> FakeNode:
        says = status(name, leads=name == "a1")
        says.reason = reason
        return FakeNode(says, on_switch=on_switch)

    return make


def following(name: str) -> FakeNode:
    return FakeNode(status(name))


@pytest.mark.parametrize("dies", [False, True])
def test_planned_site_switchover_is_requested_from_the_leader(
    etcd: EtcdCluster, dies: bool
) -> None:
    box: list[FakeSites] = []

    def switched(site: str) -> pb.MoveReply:
        box[0].leads("b2", 9)
        if dies:
            raise RuntimeError("lost in the middle")
        return pb.MoveReply(started=True, target="b2")

    with two_sites(etcd, led(switched)) as two:
        box.append(two)
        moved = site_switch.switch(two.topology, "b", by=BY, report=two.said.append)
        assert (moved.from_site, moved.to_site, moved.leader, moved.epoch) == ("a", "b", "b2", 9)
        assert not moved.direct
        assert two.nodes["a1"].asked == ["b"]
        (event,) = two.events()
        assert (event.source, event.kind, event.epoch) == (BY, "switch-asked", 5)
        if dies:
            assert two.said[0].startswith("a1 did not confirm the switchover: ")
        else:
            assert two.said == ["a1 is draining; site b will take over"]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("started", "reason", "words"),
    [
        (
            False,
            "a set change is on its way",
            "a1 rejected the switchover: a set change is on its way",
        ),
        (True, "called off: b1 did not catch up", "a1 leads in site a: called off"),
    ],
)
def test_switchover_rejected_or_aborted_by_the_leader_reports_the_reason(
    etcd: EtcdCluster, started: bool, reason: str, words: str
) -> None:
    reply = pb.MoveReply(started=started, reason=reason, target="b1")
    with (
        two_sites(etcd, led(lambda site: reply, reason if started else "")) as two,
        pytest.raises(SwitchRefused, match=words),
    ):
        site_switch.switch(two.topology, "b", by=BY)


def test_switchover_is_refused_with_only_one_site(etcd: EtcdCluster) -> None:
    with two_sites(etcd) as two:
        alone = msgspec.structs.replace(two.topology, sites=two.topology.sites[:1])
        with pytest.raises(SwitchRefused, match="a is the only site"):
            site_switch.switch(alone, "a", by=BY)


@pytest.mark.soak(ci=True)
def test_switchover_is_written_directly_to_etcd_without_a_leader(etcd: EtcdCluster) -> None:
    """With no leader reachable, `site switch` changes the active site by writing to etcd itself."""
    with two_sites(etcd, following, silent=A_SITE) as two:

        def report(line: str) -> None:
            two.said.append(line)
            if "is active since" in line:
                two.leads("b3", 11)

        moved = site_switch.switch(two.topology, "b", by=BY, report=report)
        assert moved.direct
        assert (moved.from_site, moved.leader, moved.epoch) == ("a", "b3", 11)
        assert two.said[0] == "no leader is reachable: writing the switchover to etcd directly"
        assert two.active_site() == "b"
        assert [event.kind for event in two.events()] == ["site-switch"]


@pytest.mark.soak(ci=True)
def test_direct_switchover_is_refused_when_the_standby_is_not_in_sync(etcd: EtcdCluster) -> None:
    """Without a leader, a site switchover is refused unless the standby has every payment."""
    with two_sites(etcd, following, silent=A_SITE, standby=("b1",)) as two:
        with pytest.raises(SwitchRefused, match="site b is not in sync"):
            site_switch.switch(two.topology, "b", by=BY)
        assert two.active_site() == "a"


@pytest.mark.soak(ci=True)
def test_switchover_times_out_when_no_leader_is_elected(etcd: EtcdCluster) -> None:
    with (
        two_sites(etcd, following, silent=A_SITE) as two,
        pytest.raises(SwitchRefused, match="after 1 s no node serves there; there is no leader"),
    ):
        site_switch.switch(two.topology, "b", by=BY, wait_s=1.0)
