"""Simulated acquirers: the test acquirer's books behind connections that misbehave.

Unlike on one TCP connection, messages can overtake each other, as they do in an acquirer's own
switches. A request that was sent may arrive after its connection or its sender is gone.
"""

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from deploy.acquirer.books import APPROVED, CUTOVER, ISSUER_UNAVAILABLE, NOT_PERMITTED, Books
from loadtest.verification.simulator.events import EventKind
from loadtest.verification.simulator.hosts.acquirer_observer import AcquirerObserver
from loadtest.verification.simulator.hosts.context import SimContext
from loadtest.verification.simulator.hosts.grpc import raise_if_failed
from loadtest.verification.simulator.loop import VirtualLoop
from loadtest.verification.simulator.plan import AcquirerProfile, AcquirerSetup
from node.acquirers import forwarder, tasks
from node.acquirers.messages import (
    KEEP_ALIVE,
    MESSAGE_TYPE,
    ONLINE_KINDS,
    SIGN_OFF,
    InvalidMessage,
    Kind,
    Request,
    Response,
)
from node.embedded.replicated_ledger import ReplicatedLedger
from node.embedded.wiring import Wiring
from node.ledger.commands import Outcome
from node.storage import Receipts

_ERROR_CODES: Final = ("09", "68", "91", "96")
"""In progress, timed out, issuer unavailable and malfunction."""

_UNSOLICITED: Final = Response("0200", "FFFFFFFFFFFF", APPROVED, 1, "999999")

_Received = Response | InvalidMessage | OSError


class SimConnection:
    """A node's end of a connection to a simulated acquirer. Implements `Connection`."""

    def __init__(self, acquirer: SimAcquirer, node: str, loop: VirtualLoop) -> None:
        self.node = node
        self.loop = loop
        self.is_open = True
        self._acquirer = acquirer
        self._inbox: deque[_Received] = deque()
        self._has_input = asyncio.Event()

    def send(self, request: Request) -> None:
        """Send a request. Raises `OSError` after `close`."""
        if not self.is_open:
            raise ConnectionError("the connection is closed")
        self._acquirer.transmit(self, request)

    async def receive(self) -> Response:
        """Return the next response. Raises `InvalidMessage`, or `OSError` at the end."""
        while not self._inbox:
            self._has_input.clear()
            await self._has_input.wait()
        received = self._inbox.popleft()
        if isinstance(received, Exception):
            raise received
        self._acquirer.observer.on_received(self.node, self.loop, received)
        return received

    def close(self) -> None:
        """Close the connection, and discard the responses that were not read."""
        if self.is_open:
            self._inbox.clear()
            self.deliver(ConnectionError("the connection is closed"))

    def deliver(self, received: _Received) -> None:
        """Hand the node a response or an error. An `OSError` ends the connection."""
        if self.is_open and self.loop.alive:
            self.is_open = not isinstance(received, OSError)
            self._inbox.append(received)
            self._has_input.set()


class SimAcquirer:
    """An acquirer outside both sites, which behaves as its `settings` tell the nodes.

    `profile` holds its current latency and fault rates. Its books survive an outage.
    """

    def __init__(self, setup: AcquirerSetup, sim: SimContext, observer: AcquirerObserver) -> None:
        settings = setup.settings
        self.name = settings.name
        self.settings = settings
        self.profile = self.usual_profile = setup.profile
        self.observer = observer
        self.loop = VirtualLoop(self.name, sim.timeline, sim.rngs.of(f"loop {self.name}"))
        self.is_down = False
        self.refused_nodes: Counter[str] = Counter()
        """How many faults make it refuse each node's connections."""
        self.messages_held = 0
        """The requests and responses that it is processing or delaying."""
        self._sim = sim
        self._rng = sim.rngs.of(f"acquirer {self.name}")
        self._connections: dict[SimConnection, None] = {}
        self.books = Books(
            settings.repeats, settings.remembers_reversals, setup.decline_rate, self._rng.random
        )
        sim.network.attach(self)

    # -- connections -------------------------------------------------------------------------------

    async def connect(self, node: str, loop: VirtualLoop) -> SimConnection:
        """Open a connection from a node's process. Raises `OSError`, or hangs if it is cut off."""
        network, connection = self._sim.network, SimConnection(self, node, loop)
        accepted: asyncio.Future[bool] = loop.create_future()

        def accept() -> None:
            """On the acquirer, accept or refuse the connection."""
            if is_accepted := not self.is_down and self.refused_nodes[node] <= 0:
                self._connections[connection] = None
            respond = partial(complete, is_accepted)
            network.send(self.name, node, respond, "accept", stream=True)

        def complete(is_accepted: bool) -> None:
            """On the node, end the attempt unless it has timed out."""
            if not accepted.done():
                accepted.set_result(is_accepted)

        network.send(node, self.name, accept, "connect", stream=True)
        if not await accepted:
            raise ConnectionRefusedError("connection refused")
        return connection

    def drop_connections(self, nodes: Collection[str] = ()) -> None:
        """Reset every connection, or those of `nodes`. Arrived requests are still processed."""
        self._sim.emit(EventKind.ACQUIRER_FAULT, self.name, "drops its connections")
        for connection in [each for each in self._connections if not nodes or each.node in nodes]:
            del self._connections[connection]
            self._send(connection, ConnectionResetError("connection reset by peer"))

    # -- messages ----------------------------------------------------------------------------------

    def transmit(self, connection: SimConnection, request: Request) -> None:
        """Send a request from a node over the simulated network."""
        if MESSAGE_TYPE[request.kind] != MESSAGE_TYPE[Kind.ECHO]:
            self.observer.on_sent(connection.node, self.name, request)
        arrive = partial(self._on_request, connection, request)
        self._sim.network.send(connection.node, self.name, arrive, repr(request), stream=True)

    def _on_request(self, connection: SimConnection, request: Request) -> None:
        """Answer a sign-on or echo at once. Queue any other request, with its faults."""
        profile, is_online = self.profile, request.kind in ONLINE_KINDS
        if self.is_down:
            return
        self._send_own_messages(connection, request)
        if request.kind is Kind.ECHO and self._has_link_fault(
            profile.skipped_echoes, "skips", request
        ):
            return
        if request.kind in (Kind.SIGN_ON, Kind.ECHO):
            self._send(connection, self.books.handle(request, self._sim.wall_ms()))
            return
        if self._has_fault(profile.invalid, "sends an invalid message for", request):
            self._send(connection, self._invalid_message(request))
        if self._has_fault(profile.errors, "returns an error for", request):
            code = self._rng.choice(_ERROR_CODES)
            error = Response(MESSAGE_TYPE[request.kind], request.rrn, code, request.amount_minor)
            self._send(connection, error)
            if self._rng.random() < 0.5:  # otherwise it processes the request all the same
                return
        if self._has_fault(profile.request_loss, "loses", request):
            return
        # No protocol survives a network that duplicates a payment for such an acquirer.
        may_duplicate = self.books.detects_duplicates or not is_online
        is_duplicated = may_duplicate and self._has_fault(profile.repeat, "duplicates", request)
        for _ in range(1 + is_duplicated):
            late = max(profile.late, profile.late_payments if is_online else 0.0)
            self._hold(partial(self._process, connection, request), late, "delays", request)

    def _send_own_messages(self, connection: SimConnection, request: Request) -> None:
        """Sometimes send a keep-alive or a sign-off. It still answers what it has received."""
        profile = self.profile
        if self._has_link_fault(profile.keep_alives, "sends a keep-alive after", request):
            self._send(connection, KEEP_ALIVE)
        if self._has_link_fault(profile.sign_offs, "signs off after", request):
            self._send(connection, SIGN_OFF)

    def _has_link_fault(self, probability: float, fault: str, request: Request) -> bool:
        """Draw as `_has_fault` does, but leave the random numbers alone if the fault is off."""
        return probability > 0 and self._has_fault(probability, fault, request)

    def _process(self, connection: SimConnection, request: Request) -> None:
        """Enter a request in the books, and queue its response with its faults."""
        profile = self.profile
        respond = partial(self._send, connection, self._book(request, profile))
        if not self._has_fault(profile.response_loss, "loses the response to", request):
            is_duplicated = self._has_fault(profile.repeat, "responds twice to", request)
            for _ in range(1 + is_duplicated):
                self._hold(respond, profile.late, "delays the response to", request)

    def _book(self, request: Request, profile: AcquirerProfile) -> Response:
        """Decide a request, or refuse it as `profile` says, and tell the observer."""
        books = self.books
        books.is_in_cutover = profile.cutover > 0
        books.defer_rate, books.reject_rate = profile.defers, profile.rejects
        response = books.handle(request, self._sim.wall_ms())
        if response.code in (CUTOVER, ISSUER_UNAVAILABLE, NOT_PERMITTED):
            self.observer.on_refused(self.name, request, response)
        else:
            self.observer.on_processed(self.name, request, response)
        return response

    def settle_by_hand(self, rrn: str) -> None:
        """Book a message that was sent before, as its staff would if an operator called."""
        self._book(self.observer.messages[rrn], AcquirerProfile())

    def _hold(self, then: Callable[[], None], late: float, fault: str, request: Request) -> None:
        """Call `then` after half of the latency, or with probability `late` much later."""
        profile = self.profile
        delay_ms = self._rng.uniform(profile.min_ms, profile.max_ms) / 2
        if self._has_fault(late, fault, request):
            delay_ms += self._rng.uniform(0.0, profile.late_ms)
        self._delay(then, delay_ms)

    def _delay(self, then: Callable[[], object], delay_ms: float) -> None:
        """Call `then` after a delay, during which the acquirer is not at rest."""

        def release() -> None:
            """End the delay."""
            self.messages_held -= 1
            then()

        self.messages_held += 1
        self._sim.timeline.after(delay_ms, release)

    def _has_fault(self, probability: float, fault: str, request: Request) -> bool:
        """Draw whether a fault affects a request, and emit an event if it does."""
        if self._rng.random() >= probability:
            return False
        self._sim.emit(EventKind.ACQUIRER_FAULT, self.name, f"{fault} {request!r}")
        return True

    def _invalid_message(self, request: Request) -> _Received:
        """Return a malformed message, an unsolicited approval, or one of another amount."""
        message_type, amount = MESSAGE_TYPE[request.kind], request.amount_minor + 1
        other_amount = Response(message_type, request.rrn, APPROVED, amount, "999999")
        return self._rng.choice((InvalidMessage("a malformed message"), _UNSOLICITED, other_amount))

    def _send(self, connection: SimConnection, sent: _Received) -> None:
        """Send a response or a reset over the network. A dropped connection gets only resets."""
        if connection in self._connections or isinstance(sent, OSError):
            deliver = partial(connection.deliver, sent)
            self._sim.network.send(self.name, connection.node, deliver, "response", stream=True)


def start_front(sim: SimContext, node: str, wiring: Wiring) -> asyncio.Task[None]:
    """Run a node's acquirer front in a task of the current loop, and fail the run on its errors."""
    _report_pending_payments(sim, node, wiring.engine)
    for module in (tasks, forwarder):
        logging.getLogger(module.__name__).addFilter(_fail_run_on_error)
    task = asyncio.create_task(wiring.acquirers.run())
    task.add_done_callback(raise_if_failed)
    return task


def _report_pending_payments(sim: SimContext, node: str, engine: ReplicatedLedger) -> None:
    """Make a leader emit an event for each pending payment, just before it learns of the commit.

    A pause at that event therefore holds the payment back until the node wakes.
    """
    on_receipts = engine.on_receipts

    def report(receipts: Receipts) -> None:
        """Emit the events, then pass the receipts on."""
        if engine.is_serving():
            for _, answers in receipts:
                for each in answers:
                    if each.outcome == Outcome.PENDING:
                        sim.emit(EventKind.PENDING, node, f"{each.rrn} ({each.key})")
        on_receipts(receipts)

    engine.on_receipts = report  # type: ignore[method-assign]


def _fail_run_on_error(record: logging.LogRecord) -> bool:
    """Fail the run if a simulated node logs an error, which a real one would survive."""
    loop = asyncio._get_running_loop()
    if isinstance(loop, VirtualLoop) and record.levelno >= logging.ERROR:
        problem = record.exc_info[1] if record.exc_info else None
        loop.call_exception_handler({"message": record.getMessage(), "exception": problem})
    return True
