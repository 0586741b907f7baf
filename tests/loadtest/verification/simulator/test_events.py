"""Each protocol point is detected from a single step or event."""

import pytest
from msgspec.structs import replace

from coordinator.election.messages import Campaign, GuardUnknown
from loadtest.verification.simulator.events import (
    EventKind,
    ProtocolPoint,
    ReplicaSummary,
    SimEvent,
    Step,
    points_reached,
)
from node.replication.interface import (
    Fenced,
    FenceRequested,
    Input,
    Inquired,
    Install,
    Output,
    Proposed,
    Send,
    Tick,
    Write,
)
from node.replication.messages import Handover, Offer, Promise, Refuse

FOLLOWER = ReplicaSummary("follower", 0, None, None, None, 3, 5, 5, 7)
FENCING = replace(FOLLOWER, role="takeover", epoch=4, phase=ProtocolPoint.WON, promised=4)
STARTING = replace(FENCING, role="leader", phase=ProtocolPoint.STARTING, last=8)
SERVING = replace(STARTING, phase=ProtocolPoint.SERVING, commit=8, applied=8)
OFFER = Offer(4, 6, 3, b"")
PROMISE = Promise(4, 3, 7, 5)


def step(
    before: ReplicaSummary = SERVING,
    after: ReplicaSummary | None = None,
    given: Input | None = None,
    **out: object,
) -> Step:
    """Build a replica step from its state before and after, its input and its output fields."""
    return Step(10.0, "a1", 1, given or Tick(), before, after or before, Output(**out))  # type: ignore[arg-type]


def with_change(change: ProtocolPoint) -> ReplicaSummary:
    """Return a serving leader's summary with a membership change in phase `change`."""
    return replace(SERVING, change=change)


def with_move(move: ProtocolPoint) -> ReplicaSummary:
    """Return the summary of a serving leader whose handover or switchover is at `move`."""
    return replace(SERVING, move=move)


@pytest.mark.parametrize(
    ("observed", "point"),
    [
        (step(FOLLOWER, etcd_requests=[Campaign("x", 3, 1)]), ProtocolPoint.CAMPAIGN),
        (step(FOLLOWER, FENCING), ProtocolPoint.WON),
        (step(FOLLOWER, send=[Send("a2", PROMISE)]), ProtocolPoint.VOWED),
        (step(FENCING, replace(FENCING, phase=ProtocolPoint.FETCHING)), ProtocolPoint.FETCHING),
        (step(FENCING, STARTING), ProtocolPoint.STARTING),
        (step(STARTING, replace(STARTING, commit=8)), ProtocolPoint.STARTED),
        (step(replace(STARTING, commit=8), SERVING), ProtocolPoint.SERVING),
        (step(SERVING, FOLLOWER), ProtocolPoint.DEPOSED),
        (step(FOLLOWER, send=[Send("a2", Refuse(9, 3, 7))]), ProtocolPoint.OVERTAKEN),
        (step(given=Proposed(1, b""), persist=[Write(1, 4, 1)]), ProtocolPoint.PLACED),
        (step(SERVING, replace(SERVING, commit=9)), ProtocolPoint.COMMITTED),
        (step(FOLLOWER, persist=[Write(1, 4, 1, truncate_after=6)]), ProtocolPoint.REPLACING),
        (step(given=Inquired(1)), ProtocolPoint.READING),
        (step(SERVING, with_change(ProtocolPoint.COVERING)), ProtocolPoint.COVERING),
        (
            step(with_change(ProtocolPoint.COVERING), with_change(ProtocolPoint.SENT)),
            ProtocolPoint.SENT,
        ),
        (step(SERVING, with_change(ProtocolPoint.SENT)), ProtocolPoint.SENT),
        (step(with_change(ProtocolPoint.SENT), given=GuardUnknown(1)), ProtocolPoint.UNKNOWN),
        (step(with_change(ProtocolPoint.SENT), SERVING), ProtocolPoint.CHANGED),
        (step(SERVING, with_move(ProtocolPoint.DRAINING)), ProtocolPoint.DRAINING),
        (
            step(with_move(ProtocolPoint.DRAINING), send=[Send("a2", Handover(4))]),
            ProtocolPoint.HANDED,
        ),
        (step(SERVING, with_move(ProtocolPoint.SWITCH_DRAINING)), ProtocolPoint.SWITCH_DRAINING),
        (step(SERVING, with_move(ProtocolPoint.SWITCH_SENT)), ProtocolPoint.SWITCH_SENT),
        (step(make_snapshot=["b1"]), ProtocolPoint.SNAPSHOT_WANTED),
        (step(send=[Send("b1", OFFER)]), ProtocolPoint.SNAPSHOT_OFFERED),
        (step(FOLLOWER, fetch_snapshot=[("a1", OFFER)]), ProtocolPoint.SNAPSHOT_FETCHING),
        (step(FOLLOWER, persist=[Install(1, 4, 1, OFFER)]), ProtocolPoint.SNAPSHOT_INSTALLING),
        (step(prune=3), ProtocolPoint.PRUNING),
        (
            step(FOLLOWER, replace(FOLLOWER, promised=9), FenceRequested(1, 9)),
            ProtocolPoint.FENCING,
        ),
        (step(FOLLOWER, responses=[Fenced(1, PROMISE)]), ProtocolPoint.FENCED),
        (SimEvent(1.0, EventKind.SITE_SWITCHED, "watch-w"), ProtocolPoint.SWITCHED),
        (SimEvent(1.0, EventKind.PROMOTED, "desk"), ProtocolPoint.PROMOTED),
        (SimEvent(1.0, EventKind.CRASH, "a1"), ProtocolPoint.DOWN),
        (SimEvent(1.0, EventKind.RESTART, "a1"), ProtocolPoint.RESTARTED),
        (SimEvent(1.0, EventKind.WAKE, "a1"), ProtocolPoint.WOKEN),
        (SimEvent(1.0, EventKind.ETCD_BACK, "etcd"), ProtocolPoint.ETCD_BACK),
        (SimEvent(1.0, EventKind.LEASE_EXPIRED, "a1"), ProtocolPoint.LEASE_GONE),
        (SimEvent(1.0, EventKind.INSTALLED, "a1"), ProtocolPoint.SNAPSHOT_INSTALLED),
    ],
)
def test_each_fault_injection_point_is_recognised_from_one_replica_step_or_event(
    observed: Step | SimEvent, point: ProtocolPoint
) -> None:
    """The simulator recognises each protocol moment at which a fault can be triggered."""
    assert points_reached(observed) == (point,)
