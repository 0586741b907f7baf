"""A linearizable etcd in virtual time, with leases, watches and realistic failures.

A response may be lost after its request was applied, and a request may be applied after the client
timed out. Leases may expire late and are extended by an outage. Watches may lag or hit compaction.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from coordinator.configuration import Configuration
from coordinator.election.messages import ConfigurationSeen
from coordinator.election.transactions import LeaderChanged, input_from_change
from coordinator.keyvalue import (
    Changed,
    Delete,
    EtcdRequestError,
    Operation,
    Outcome,
    Unchanged,
)
from coordinator.records import Keys, LeaderRecord
from loadtest.verification.simulator.events import EventKind, EventSink
from loadtest.verification.simulator.hosts.etcd_state import Keyspace, Lease, Lessor, Watches
from loadtest.verification.simulator.loop import SeededRandom, Timeline, VirtualLoop
from loadtest.verification.simulator.plan import CLUSTER, ETCD, EtcdProfile

_COMPACTING_MS: Final = (3_000.0, 12_000.0)
"""Min and max interval between compactions."""

_REFUSING: Final = 0.4
"""The fraction of outages that refuse connections; the others time out."""

_STRANDED: Final = 0.3
"""The fraction of writes caught by an outage that are applied after it."""


@dataclass(frozen=True, slots=True)
class _Request:
    """A pending etcd request, with the random numbers that decide its delay or loss.

    `perform` applies it and returns a function that sends the response.
    """

    who: str
    what: str
    write: bool
    perform: Callable[[], Callable[[], None]]
    outcome_draw: float
    delay_draw: float


class SimEtcd:
    """A simulated etcd server attached to the simulated network.

    `profile` may be changed at any time. `configuration` was written at `revision`. `leader` has
    held the leader key since `epoch`, which is 0 while the key is absent.
    """

    def __init__(
        self,
        timeline: Timeline,
        rngs: SeededRandom,
        emit: EventSink,
        profile: EtcdProfile,
    ) -> None:
        self.name = ETCD
        self.profile = profile
        self.keys = Keys(CLUSTER)
        self.available = True
        """False during an outage, between `begin_outage` and `end_outage`."""
        self._timeline = timeline
        self._rngs = rngs
        self._rng = rngs.of("etcd")
        self._emit = emit
        self._process = VirtualLoop(self.name, timeline, self._rng)
        self.loop: VirtualLoop | None = self._process
        self.leases = Lessor(
            timeline, rngs.of("leases"), lambda: self.profile.slack_ms, self._on_lease_expired
        )
        self.keyspace = Keyspace(self.leases)
        self.watches = Watches(timeline, rngs, self.keyspace, lambda: self.profile.watch_ms)
        self._stranded: list[_Request] = []
        self.configuration: Configuration | None = None
        self.former_configuration: Configuration | None = None
        self.leader: LeaderRecord | None = None
        self.revision = self.epoch = 0
        self.configured_by = ""
        self.configured_in_epoch = 0
        self._schedule_compaction()

    # -- faults ------------------------------------------------------------------------------------

    def begin_outage(self, *, refusing: bool | None = None, electing: bool = False) -> None:
        """Start an outage that lasts until `end_outage`.

        `refusing` selects refused connections over timeouts; None chooses at random. With
        `electing`, the watches stay open, as they do while etcd replaces its own leader.
        """
        if not electing:
            self.watches.suspend()
        if not self.available:
            return
        refuses_at_random = self._rng.random() < _REFUSING
        self.available = False
        self.leases.suspend()
        if refuses_at_random if refusing is None else refusing:
            self.loop = None
        self._emit(EventKind.ETCD_AWAY, ETCD, "silent" if self.loop else "refuses connections")

    def end_outage(self) -> None:
        """Make etcd available again, renew all leases, and apply the writes left pending."""
        if self.available:
            return
        self.available = True
        self.loop = self._process
        self.watches.resume()
        self.leases.resume()
        stranded, self._stranded = self._stranded, []
        for request in stranded:
            wait = self._rng.uniform(0, self.profile.late_ms)
            self._schedule_request(wait, request, late=True)
        self._emit(EventKind.ETCD_BACK, ETCD, "")

    def expire(self, owner: str) -> None:
        """Expire the leases of host `owner` now, as if its renewals had been delayed."""
        if self.available:
            self.leases.expire(lambda lease: lease.owner == owner)

    # -- requests --------------------------------------------------------------------------------

    def serve[T](
        self,
        who: str,
        what: str,
        work: Callable[[], T],
        reply: Callable[[T | EtcdRequestError], None],
        *,
        write: bool,
    ) -> None:
        """Schedule a client's etcd request after a simulated delay, and reply with its result.

        The request or its response may be lost.
        """
        rng = self._rngs.of(f"etcd {who}")
        profile = self.profile
        soon = rng.uniform(profile.min_ms, profile.max_ms)

        def execute_request() -> Callable[[], None]:
            """Execute the request, and return a callback that sends its result or error."""
            try:
                result: T | EtcdRequestError = work()
            except EtcdRequestError as problem:
                result = problem
            return lambda: reply(result)

        request = _Request(who, what, write, execute_request, rng.random(), rng.random())
        late = write and request.outcome_draw < profile.late
        if late:
            soon += request.delay_draw * profile.late_ms
        self._schedule_request(soon, request, late=late)

    def transact(
        self,
        who: str,
        guards: Sequence[Unchanged],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Outcome:
        """Apply a transaction from host `who` immediately. Raises `LeaseGone`."""
        before = self.keyspace.revision
        outcome = self.keyspace.transact(guards, then, otherwise)
        if outcome.revision > before:
            self._on_keys_changed(who, self.keyspace.last)
        return outcome

    def revoke(self, who: str, number: int) -> None:
        """End a lease and its keys. Raises `LeaseGone`."""
        self.leases.revoke(number)
        self._delete_lease_keys(who, number)

    # -- request execution -------------------------------------------------------------------------

    def _schedule_request(self, ms: float, request: _Request, *, late: bool) -> None:
        """Apply a client's request after `ms` milliseconds."""
        self._timeline.after(ms, lambda: self._apply_request(request, late=late))

    def _apply_request(self, request: _Request, *, late: bool) -> None:
        """Execute an etcd request, and reply unless it is `late` or the reply is to be lost."""
        if not self.available:
            if request.write and request.delay_draw < _STRANDED:
                self._stranded.append(request)
            return
        before = self.keyspace.revision
        reply = request.perform()
        if not late and request.outcome_draw >= self.profile.late + self.profile.answer_lost:
            reply()
        elif self.keyspace.revision > before:
            self._emit(EventKind.LATE if late else EventKind.ANSWER_LOST, request.who, request.what)

    # -- change tracking ---------------------------------------------------------------------------

    def _on_keys_changed(self, who: str, changes: tuple[Changed, ...]) -> None:
        """Track the configuration and leader key, and notify watchers."""
        for change in changes:
            match input_from_change(self.keys, change):
                case ConfigurationSeen(configuration, revision):
                    self.configured_in_epoch = self.epoch
                    self._on_configuration(who, configuration, revision)
                case LeaderChanged(_, epoch, leader):
                    self.leader, self.epoch = leader, epoch
        self.watches.changed(changes)

    def _on_configuration(self, who: str, now: Configuration, revision: int) -> None:
        """Record a new configuration, and emit an event if the active site changed."""
        former = self.former_configuration = self.configuration
        self.configuration, self.revision, self.configured_by = now, revision, who
        if former is not None and former.active_site != now.active_site:
            lossy = bool(now.given_up - former.given_up)
            what = f"site {now.active_site} instead of {former.active_site}, revision {revision}"
            self._emit(EventKind.PROMOTED if lossy else EventKind.SITE_SWITCHED, who, what)

    def _on_lease_expired(self, number: int, lease: Lease) -> None:
        """Delete an expired lease's keys and emit a `LEASE_EXPIRED` event."""
        self._delete_lease_keys(lease.owner, number)
        self._emit(EventKind.LEASE_EXPIRED, lease.owner, f"lease {number}")

    def _delete_lease_keys(self, who: str, number: int) -> None:
        """Delete all etcd keys attached to a lease, in one transaction."""
        self.transact(who, (), [Delete(key) for key in self.keyspace.keys_of_lease(number)])

    # -- compaction --------------------------------------------------------------------------------

    def _schedule_compaction(self) -> None:
        """Compact etcd's key history repeatedly, at random intervals."""

        def compact() -> None:
            """Compact the key history and schedule the next compaction."""
            self.keyspace.compact()
            self._schedule_compaction()

        self._timeline.after(self._rng.uniform(*_COMPACTING_MS), compact)
