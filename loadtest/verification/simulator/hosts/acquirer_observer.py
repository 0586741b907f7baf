"""Follows each acquirer payment through the committed log and the messages about it.

It checks every message as it is sent (Q1, Q4), reports the rare cases that a run has reached, and
keeps the facts that `acquirer_checks` needs to excuse a difference. It reads log entries, and no
node's ledger.
"""

from dataclasses import dataclass, field
from typing import Final

from loadtest.verification.simulator.events import EventKind, Observation, Step
from loadtest.verification.simulator.hosts.context import SimContext
from loadtest.verification.simulator.loop import VirtualLoop
from node.acquirers.messages import MESSAGE_TYPE, ONLINE_KINDS, Request, Response
from node.ledger.commands import RESULT_TYPES, Command, Type, decode_batch
from node.ledger.services import APPROVED
from node.replication.log import Entry

_ONLINE_TYPES: Final = frozenset(MESSAGE_TYPE[kind] for kind in ONLINE_KINDS)

_HELD_EVENTS: Final[dict[int, EventKind]] = {
    Type.HOLD: EventKind.HELD,
    Type.RESEND: EventKind.RESENT,
    Type.DISMISS: EventKind.DISMISSED,
    Type.REVERSE_AGAIN: EventKind.REVERSAL_QUEUED_AGAIN,
}


@dataclass(frozen=True, slots=True)
class Committed:
    """A command, and the committed log entry that holds it."""

    command: Command
    entry: Entry
    stamp_ms: int


@dataclass(slots=True)
class PaymentTrace:
    """What has happened to a payment that was sent to its acquirer. Times are virtual.

    `causes` are the hashes of the entries that its messages were sent for. `reversed_ms` lists when
    the acquirer processed the cluster's own reversal, and `charged_ms` is when it first approved
    the payment. `approval_receivers` are the processes that read that approval, and
    `queued_again` the hashes of the entries in which they queued its reversal. `refused_ms` lists
    when the acquirer deferred or rejected the reversal.
    """

    pending: Committed
    causes: set[bytes] = field(default_factory=set)
    reversed_ms: list[float] = field(default_factory=list)
    refused_ms: list[float] = field(default_factory=list)
    charged_ms: float | None = None
    approval_receivers: list[VirtualLoop] = field(default_factory=list)
    queued_again: set[bytes] = field(default_factory=set)
    processed_follow_ups: set[str] = field(default_factory=set)  # RRNs

    @property
    def is_charged_after_reversal(self) -> bool:
        """Whether the acquirer approved the payment after the latest of its reversals."""
        if self.charged_ms is None or not self.reversed_ms:
            return False
        return self.charged_ms > self.reversed_ms[-1]


class AcquirerObserver:
    """Listens to replica steps and to the simulated acquirers.

    `committed` has every committed command by RRN, `payments` every payment that was sent, and
    `routed` every committed command that names an acquirer, in order. `messages` has every advice
    and reversal that was sent, and `rejected` the code of each that was only ever refused, by RRN.
    """

    def __init__(self, sim: SimContext) -> None:
        self.committed: dict[str, Committed] = {}
        self.payments: dict[str, PaymentTrace] = {}
        self.routed: list[Committed] = []
        self.messages: dict[str, Request] = {}
        self.rejected: dict[str, str] = {}
        self._sim = sim
        self._processed: set[str] = set()  # the RRNs of advices and reversals
        self._seen: set[bytes] = set()
        self._endings: dict[str, list[Committed]] = {}  # results and reversals, by payment key
        self._sent_keys: set[str] = set()

    def is_discarded(self, entry_hash: bytes) -> bool:
        """Whether a forced failover has discarded this log entry, and listed it as lost (X4)."""
        return entry_hash in self._sim.invariants.given_up

    # -- the log -----------------------------------------------------------------------------------

    def on_observation(self, observed: Observation) -> None:
        """Record the commands of the entries that a replica is the first to apply."""
        if not isinstance(observed, Step):
            return
        for entry in observed.output.apply:
            if entry.payload and entry.hash not in self._seen:
                self._seen.add(entry.hash)
                batch = decode_batch(entry.payload)
                for position, command in enumerate(batch.commands):
                    rrn = f"{entry.index + batch.reference_offset:09X}{position:03X}"
                    self._on_commit(observed.node, rrn, Committed(command, entry, batch.stamp_ms))

    def _on_commit(self, node: str, rrn: str, committed: Committed) -> None:
        """Record a committed command, and report how it ends a payment's wait."""
        command, emit = committed.command, self._sim.emit
        self.committed[rrn] = committed
        if command.acquirer:
            self.routed.append(committed)
        if command.result is not None and command.type in _HELD_EVENTS:
            emit(_HELD_EVENTS[command.type], node, command.result.rrn)
        if command.result is not None and command.type in (Type.ACKNOWLEDGE, Type.DISMISS):
            self._check_removal(node, command.result.rrn)
        if command.result is not None and command.type == Type.REVERSE_AGAIN:
            self.payments[command.result.rrn].queued_again.add(committed.entry.hash)
        if command.type not in (Type.RESOLVE, Type.REVERSAL):
            return
        key = command.original_key
        if self._first_ending(key) is None:
            if command.result is None and key in self._sent_keys:
                emit(EventKind.PENDING_REVERSED, node, key)
            elif command.result is not None and command.result.needs_reversal:
                pending = self.committed[command.result.rrn]
                is_orphan = pending.entry.epoch < committed.entry.epoch
                kind = EventKind.ORPHAN_GIVEN_UP if is_orphan else EventKind.GIVEN_UP
                emit(kind, node, command.result.rrn)
        self._endings.setdefault(key, []).append(committed)

    def _check_removal(self, node: str, rrn: str) -> None:
        """Check that a message leaves the ledger only once its acquirer has processed it (Q8)."""
        if rrn not in self._processed:
            self._sim.report_violation("Q8", f"{node} removes {rrn}, which was never processed")

    def _first_ending(self, key: str) -> Command | None:
        """Return a payment's first result or terminal's reversal that was not discarded."""
        endings = self._endings.get(key, ())
        return next((e.command for e in endings if not self.is_discarded(e.entry.hash)), None)

    # -- messages ----------------------------------------------------------------------------------

    def on_sent(self, node: str, acquirer: str, request: Request) -> None:
        """Check that a committed entry stands behind a message that a node sends (Q1, Q4)."""
        sim, what = self._sim, f"{request!r} to {acquirer}"
        pending = self.committed.get(request.original_rrn or request.rrn)
        causes = self._find_causes(request, pending) if pending else []
        if pending is None or not causes or pending.command.acquirer != acquirer:
            sim.report_violation("Q1", f"{node} sends {what}, which is not committed")
            return
        trace = self.payments.setdefault(request.original_rrn or request.rrn, PaymentTrace(pending))
        trace.causes.update(each.entry.hash for each in causes)
        if request.original_rrn:
            self.messages[request.rrn] = request
            sim.emit(EventKind.FOLLOW_UP_SENT, node, f"{what}, for {request.original_rrn}")
            return
        self._sent_keys.add(pending.command.key)
        sim.emit(EventKind.PAYMENT_SENT, node, f"{what}, repeated" if request.is_repeat else what)
        if sim.etcd.leader is not None and sim.etcd.leader.node != node:
            sim.emit(EventKind.SENT_WHEN_DEPOSED, node, what)
        elif request.is_repeat and pending.entry.epoch < sim.etcd.epoch:
            sim.emit(EventKind.REPEATED_AFTER_FAILOVER, node, what)

    def _find_causes(self, request: Request, pending: Committed) -> list[Committed]:
        """Return the committed commands that justify a request."""
        key = pending.command.key
        if request.rrn == request.original_rrn:  # the cluster's own reversal
            # A key is decided without a result if a forced failover discarded this attempt.
            discarded = [pending] if self.is_discarded(pending.entry.hash) else []
            endings = self._endings.get(key, ())  # an earlier epoch's ended an earlier attempt
            return [e for e in endings if e.entry.epoch >= pending.entry.epoch] or discarded
        cause = self.committed.get(request.rrn)
        if cause is None or cause.command.type in RESULT_TYPES:
            return []
        command = cause.command
        matches = (command.original_key or command.key, Type(command.type).name, command.terminal)
        return [cause] if matches == (key, request.kind, request.terminal) else []

    def on_refused(self, acquirer: str, request: Request, response: Response) -> None:
        """Record a request that an acquirer has deferred or rejected without deciding it."""
        what = f"refuses {request!r} with code {response.code}"
        self._sim.emit(EventKind.ACQUIRER_FAULT, acquirer, what)
        if request.original_rrn and request.rrn not in self._processed:
            self.rejected[request.rrn] = response.code
        if request.original_rrn == request.rrn and request.rrn in self.payments:
            self.payments[request.rrn].refused_ms.append(self._sim.timeline.now)

    def on_processed(self, acquirer: str, request: Request, response: Response) -> None:
        """Record a request that an acquirer has decided, and check the order of advices (Q4)."""
        sim, payment_rrn = self._sim, request.original_rrn or request.rrn
        trace, what = self.payments.get(payment_rrn), f"{request!r} with code {response.code}"
        sim.emit(EventKind.PROCESSED, acquirer, what)
        if request.original_rrn:
            self._processed.add(request.rrn)
            self.rejected.pop(request.rrn, None)
        if trace is None:  # it was sent without a commit, which `on_sent` has reported
            return
        if request.kind in ONLINE_KINDS:
            if trace.reversed_ms and trace.charged_ms is None:
                sim.emit(EventKind.REVERSAL_OVERTOOK, acquirer, what)
            if response.code == APPROVED and trace.charged_ms is None:
                trace.charged_ms = sim.timeline.now
        elif request.rrn == payment_rrn:
            trace.reversed_ms.append(sim.timeline.now)
        elif request.rrn not in trace.processed_follow_ups:
            later = max(trace.processed_follow_ups, default="")
            is_discarded = self.is_discarded(self.committed[request.rrn].entry.hash)
            if later > request.rrn and not is_discarded:
                sim.report_violation("Q4", f"{acquirer} processes {request!r} after {later}")
            trace.processed_follow_ups.add(request.rrn)

    def on_received(self, node: str, process: VirtualLoop, response: Response) -> None:
        """Record that a node's process has read a payment's approval."""
        trace = self.payments.get(response.rrn)
        if trace is None or response.request_type not in _ONLINE_TYPES:
            return
        command = trace.pending.command
        if response.code == APPROVED and response.amount_minor == command.amount_minor:
            trace.approval_receivers.append(process)
            ending = self._first_ending(command.key)
            is_late = ending is not None and (not ending.result or ending.result.code != APPROVED)
            kind = EventKind.LATE_APPROVAL if is_late else EventKind.APPROVAL_RECEIVED
            self._sim.emit(kind, node, response.rrn)
