"""Events observed during a run, used for its log, statistics and fault triggers.

A randomly timed fault usually hits a cluster in steady state. Faults can therefore wait for a
`ProtocolPoint`: a brief, vulnerable state, such as a promise that is not yet on disk. Each point is
recognised from a single step or event.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Final

import msgspec

from coordinator.election.messages import Campaign, GuardUnknown
from node.replication import Replica
from node.replication.interface import (
    Fenced,
    FenceRequested,
    Input,
    Inquired,
    Install,
    Output,
    Proposed,
    ReadReady,
    Received,
    Tick,
    Write,
)
from node.replication.leader import Leader
from node.replication.messages import Ack, Append, Handover, Offer, Promise, Refuse
from node.replication.takeover import Takeover


class EventKind(StrEnum):
    """The kinds of simulation event other than replica steps. Values label the statistics."""

    # processes
    CRASH = "crash"
    RESTART = "restart"
    PAUSE = "pause"
    WAKE = "wake"
    CLOCK = "clock"
    # disks
    TORN = "torn write"  # some unsynced writes survived
    VANISHED = "vanished write"  # no unsynced write survived
    DISK_LOST = "disk lost"
    DISK_REFUSED = "disk refused"  # rollback detected at startup (D5, D6)
    DISK_FAILED = "disk error"
    DISK_CORRUPTED = "disk corrupted"
    DISK_FULL = "disk full"
    DISK_SLOW = "disk slow"
    INSTALLED = "snapshot installed"
    # the network
    LOST = "message lost"
    REPEATED = "message repeated"
    CUT = "link cut"
    MENDED = "link mended"
    # etcd
    ETCD_AWAY = "etcd away"
    ETCD_BACK = "etcd back"
    ANSWER_LOST = "etcd answer lost"  # after it took effect
    LATE = "etcd request late"  # applied after the client timed out
    LEASE_EXPIRED = "lease expired"
    SITE_SWITCHED = "site switch"
    PROMOTED = "promotion with loss"
    # operators
    ASKED = "asked by an operator"
    REFUSED = "refused to an operator"
    HALTED = "halted replica"
    # payments
    ANSWERED = "answer heard"
    UNKNOWN = "slip printed"
    PHASE = "phase"  # the safety phase ends, the liveness phase begins
    SAID = "said by a coordinator"  # a line of its log
    # acquirers
    PENDING = "payment pending"
    PAYMENT_SENT = "payment sent"
    FOLLOW_UP_SENT = "advice or reversal sent"
    PROCESSED = "message processed"
    APPROVAL_RECEIVED = "approval received"
    GIVEN_UP = "payment given up"
    ACQUIRER_FAULT = "acquirer fault"
    ACQUIRER_LINK = "acquirer link"  # a line of a node's log
    # rare cases with acquirers
    REPEATED_AFTER_FAILOVER = "repeat after failover"
    ORPHAN_GIVEN_UP = "orphan given up"
    LATE_APPROVAL = "late approval"
    REVERSAL_OVERTOOK = "reversal before its original"
    PENDING_REVERSED = "reversal of a pending payment"
    SENT_WHEN_DEPOSED = "payment sent by a deposed leader"
    HELD = "rejected message held"
    RESENT = "held message resent"
    DISMISSED = "held message dismissed"
    REVERSAL_QUEUED_AGAIN = "reversal of a late approval queued"
    # retention
    DELETED = "record deleted"
    ARCHIVED = "answer ARCHIVED"  # to any attempt
    ARCHIVER_FAULT = "archiver fault"
    # admitted differences between an acquirer's books and the ledger
    EXCUSED_DISCARDED = "excused: payment discarded by a forced failover"
    EXCUSED_FOLLOW_UP = "excused: advice or reversal discarded by a forced failover"
    EXCUSED_UNHEARD = "excused: late approval that no node received"
    EXCUSED_CRASHED = "excused: late approval lost in a crash"


class ProtocolPoint(StrEnum):
    """A point in the protocol at which a fault can be triggered. Values complete "when ..."."""

    # taking over
    CAMPAIGN = "a campaign is on its way to etcd"
    WON = "an election is won but no replica has promised"
    VOWED = "a promise is sent to an election winner"
    FETCHING = "a winner begins to fetch another's log"
    STARTING = "EpochStart is appended but not yet durable"
    STARTED = "EpochStart is committed and not applied"
    SERVING = "a leader begins to serve"
    DEPOSED = "a leader is deposed"
    OVERTAKEN = "a winner is refused, since the site was switched meanwhile"
    # settling
    PLACED = "a batch is on its way but not yet durable"
    COMMITTED = "only the leader knows that a batch is committed"
    REPLACING = "the end of a log is being replaced"
    READING = "a read waits for its quorum"
    # the in-sync sets
    COVERING = "a set change waits for its new quorum"
    SENT = "a set change is on its way to etcd"
    UNKNOWN = "a set change's outcome is unknown"
    CHANGED = "a set change is made"
    # planned moves
    DRAINING = "a handover drains"
    HANDED = "a handover was sent"
    SWITCH_DRAINING = "a site switch drains"
    SWITCH_SENT = "a site switch is on its way to etcd"
    SWITCHED = "etcd has switched the site"
    # snapshots and pruning
    SNAPSHOT_WANTED = "a snapshot is to be made"
    SNAPSHOT_OFFERED = "a snapshot is offered"
    SNAPSHOT_FETCHING = "a snapshot is being fetched"
    SNAPSHOT_INSTALLING = "a snapshot is being installed"
    SNAPSHOT_INSTALLED = "a snapshot is installed"
    PRUNING = "the log is being pruned"
    # promotion with loss
    FENCING = "a replica is fenced for a promotion, and not on disk"
    FENCED = "a replica is fenced for a promotion that is not yet in etcd"
    PROMOTED = "a site was promoted with loss"
    # processes and etcd
    DOWN = "a process exits"
    RESTARTED = "a process starts"
    WOKEN = "a process resumes"
    ETCD_BACK = "etcd is back"
    LEASE_GONE = "a lease expires"
    # acquirers
    PENDING = "a payment is committed as pending but not yet sent"
    PAYMENT_SENT = "a payment is on its way to its acquirer"
    APPROVAL_RECEIVED = "an approval is received but not yet committed"
    GIVEN_UP = "a payment is given up but not yet reversed"
    FOLLOW_UP_SENT = "an advice or reversal is on its way to its acquirer"


ACQUIRER_POINTS: Final = (
    ProtocolPoint.PENDING,
    ProtocolPoint.PAYMENT_SENT,
    ProtocolPoint.APPROVAL_RECEIVED,
    ProtocolPoint.GIVEN_UP,
    ProtocolPoint.FOLLOW_UP_SENT,
)
"""The points that only a run with acquirers reaches."""


class SimEvent(msgspec.Struct, frozen=True):
    """A timestamped simulation event, such as a crash or lost message, on host `who`."""

    at_ms: float
    kind: EventKind
    who: str
    detail: str = ""


class ReplicaSummary(msgspec.Struct, frozen=True):
    """A replica's role, log positions and operations in progress, before or after a step.

    `phase` (takeover or leadership), `change` (set change) and `move` (handover or switchover) each
    hold the last protocol point that the operation reached.
    """

    role: str
    epoch: int
    phase: ProtocolPoint | None
    change: ProtocolPoint | None
    move: ProtocolPoint | None
    promised: int
    commit: int
    applied: int
    last: int


class Step(msgspec.Struct, frozen=True):
    """One step of a replica's state machine: input, output, and state before and after."""

    at_ms: float
    node: str
    incarnation: int
    input: Input
    before: ReplicaSummary
    after: ReplicaSummary
    output: Output


Observation = SimEvent | Step
Listener = Callable[[Observation], None]
EventSink = Callable[[EventKind, str, str], None]
"""Emits an event, given its kind, host and detail."""


def summarise(replica: Replica) -> ReplicaSummary:
    """Return a snapshot of a replica's role, epoch, log positions and operations in progress."""
    role, state = replica.role, replica.state
    epoch, phase, change, move = 0, None, None, None
    if isinstance(role, Takeover):
        epoch = role.epoch
        phase = ProtocolPoint.WON if role.donor is None else ProtocolPoint.FETCHING
    elif isinstance(role, Leader):
        epoch = role.epoch
        phase = ProtocolPoint.SERVING if role.serving else ProtocolPoint.STARTING
        if role.change is not None:
            change = ProtocolPoint.COVERING if role.change.sent_at is None else ProtocolPoint.SENT
        if role.move is not None:
            sent = role.move.requested_at is not None
            switch = ProtocolPoint.SWITCH_SENT if sent else ProtocolPoint.SWITCH_DRAINING
            move = switch if role.move.site else ProtocolPoint.DRAINING
    ends = state.promised, state.commit, state.applied, state.log.last_index
    return ReplicaSummary(role.role, epoch, phase, change, move, *ends)


_POINT_BY_EVENT: Final = {
    EventKind.CRASH: ProtocolPoint.DOWN,
    EventKind.RESTART: ProtocolPoint.RESTARTED,
    EventKind.WAKE: ProtocolPoint.WOKEN,
    EventKind.ETCD_BACK: ProtocolPoint.ETCD_BACK,
    EventKind.LEASE_EXPIRED: ProtocolPoint.LEASE_GONE,
    EventKind.SITE_SWITCHED: ProtocolPoint.SWITCHED,
    EventKind.PROMOTED: ProtocolPoint.PROMOTED,
    EventKind.INSTALLED: ProtocolPoint.SNAPSHOT_INSTALLED,
    **{EventKind[point.name]: point for point in ACQUIRER_POINTS},
}


def points_reached(observed: Observation) -> tuple[ProtocolPoint, ...]:
    """Return the protocol moments, such as an election won, that a step or event has reached.

    Faults can be triggered at these moments. A point is reached at the end of the step: messages
    are sent, but writes are not yet durable.
    """
    if isinstance(observed, SimEvent):
        point = _POINT_BY_EVENT.get(observed.kind)
        return () if point is None else (point,)
    found: list[ProtocolPoint] = []
    if observed.before != observed.after:
        _transition_points(observed.before, observed.after, found)
    _input_points(observed, found)
    _output_points(observed, found)
    return tuple(found)


def host_of(observed: Observation) -> str:
    """Return the name of the host on which a step or event occurred."""
    return observed.who if isinstance(observed, SimEvent) else observed.node


def _transition_points(
    before: ReplicaSummary, after: ReplicaSummary, found: list[ProtocolPoint]
) -> None:
    """Append to `found` the fault injection points that a replica's state change reaches."""
    if after.phase != before.phase or after.epoch != before.epoch:
        if after.phase:
            found.append(after.phase)
        if before.role == "leader" and after.role != "leader":
            found.append(ProtocolPoint.DEPOSED)
    if after.change != before.change:
        if after.change:
            found.append(after.change)
        elif before.change is ProtocolPoint.SENT and after.role == "leader":
            found.append(ProtocolPoint.CHANGED)
    if after.move != before.move and after.move:
        found.append(after.move)
    if after.role == "leader" and after.commit > before.commit:
        found.append(
            ProtocolPoint.STARTED
            if after.phase is ProtocolPoint.STARTING
            else ProtocolPoint.COMMITTED
        )


def _input_points(step: Step, found: list[ProtocolPoint]) -> None:
    """Append to `found` the fault injection points that a replica step's input reaches."""
    match step.input:
        case Received() | Tick():
            pass  # nearly all are
        case Proposed() if step.output.persist:
            found.append(ProtocolPoint.PLACED)
        case Inquired() if step.after.phase is ProtocolPoint.SERVING and not _has_read_response(
            step.output
        ):
            found.append(ProtocolPoint.READING)
        case GuardUnknown() if step.after.change is ProtocolPoint.SENT:
            found.append(ProtocolPoint.UNKNOWN)
        case FenceRequested() if step.after.promised > step.before.promised:
            found.append(ProtocolPoint.FENCING)


def _has_read_response(output: Output) -> bool:
    """Whether a replica step's output allows a pending read to be answered."""
    return any(isinstance(answer, ReadReady) for answer in output.responses)


def _output_points(step: Step, found: list[ProtocolPoint]) -> None:
    """Append to `found` the protocol moments shown by a replica's outgoing messages and writes."""
    output = step.output
    for send in output.send:
        message = send.message
        if isinstance(message, (Append, Ack)):
            continue  # nearly all are
        if isinstance(message, Promise):
            found.append(ProtocolPoint.VOWED)
        elif isinstance(message, Offer):
            found.append(ProtocolPoint.SNAPSHOT_OFFERED)
        elif isinstance(message, Handover) and step.after.move is ProtocolPoint.DRAINING:
            found.append(ProtocolPoint.HANDED)
        elif isinstance(message, Refuse) and message.promised < message.epoch:
            found.append(ProtocolPoint.OVERTAKEN)  # for its older configuration (W2)
    for write in output.persist:
        if isinstance(write, Install):
            found.append(ProtocolPoint.SNAPSHOT_INSTALLING)
        elif isinstance(write, Write) and write.truncate_after is not None:
            found.append(ProtocolPoint.REPLACING)
    for answer in output.responses:
        if isinstance(answer, Fenced) and isinstance(answer.promise, Promise):
            found.append(ProtocolPoint.FENCED)
    if output.make_snapshot:
        found.append(ProtocolPoint.SNAPSHOT_WANTED)
    if output.fetch_snapshot:
        found.append(ProtocolPoint.SNAPSHOT_FETCHING)
    if output.prune:
        found.append(ProtocolPoint.PRUNING)
    if output.etcd_requests and any(isinstance(each, Campaign) for each in output.etcd_requests):
        found.append(ProtocolPoint.CAMPAIGN)
