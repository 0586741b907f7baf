"""The decisions of an acquirer link: routing, repeats, results and the circuit breaker. No I/O.

The breaker opens after five unanswered payments, and then lets one through every two seconds. A
payment does not count if another was answered, or the connection was lost, while it waited.
"""

import enum
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from msgspec.structs import replace

from node.acquirers.messages import Kind, Request, Response
from node.host_profile import DEFAULT_CODES, Codes
from node.ledger.acquired import unavailable_reason
from node.ledger.commands import AcquirerResult, Command, Outcome, Receipt, Service, Type
from node.ledger.services import ACQUIRED_TYPES, APPROVED, NO_RESPONSE, NOT_OFFERED, TEST_DECLINES
from node.ledger.tables import Outbox, OutboxItem

REPEAT_AGE_MAX_MS: Final = 300_000
"""An older pending payment is given up instead of repeated, because its customer has left."""

BREAKER_FAILURES: Final = 5
"""Consecutive unanswered payments that open the circuit breaker."""

BREAKER_COOLDOWN_S: Final = 2.0
"""How long an open breaker waits before it lets one trial payment through."""

_KINDS: Final = {int(Type[kind]): kind for kind in Kind if kind in Type.__members__}
_REASONS: Final = dict(TEST_DECLINES.values())


class Route(Protocol):
    """The payments that one acquirer takes: these services, for these brands (empty: for all)."""

    @property
    def name(self) -> str: ...

    @property
    def services(self) -> tuple[str, ...]: ...

    @property
    def brands(self) -> tuple[str, ...]: ...


class Router:
    """Chooses a payment's acquirer. One that names the brand wins over one for all brands."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self._names = {
            (int(Service[service]), brand.upper()): route.name
            for route in routes
            for service in route.services
            for brand in route.brands or ("",)
        }

    def acquirer_for(self, command: Command) -> str:
        """Return the name of the acquirer that decides a command, or "" if the ledger does."""
        if command.type not in ACQUIRED_TYPES:
            return ""
        return self.route(command.service, command.brand)

    def route(self, service: int, brand: str) -> str:
        """Return the name of the acquirer that takes the payments of a service and brand, or ""."""
        return self._names.get((service, brand.upper())) or self._names.get((service, ""), "")


def list_routes(route: Route) -> tuple[str, ...]:
    """List the payments that an acquirer takes, as `SERVICE` or `SERVICE/BRAND`, sorted."""
    suffixes = {f"/{brand.upper()}" for brand in route.brands} or {""}
    return tuple(sorted({service + each for service in route.services for each in suffixes}))


def request_for(item: OutboxItem, *, is_repeat: bool) -> Request:
    """Build the message that an outbox item stands for."""
    command = item.command
    return Request(
        _KINDS[command.type],
        item.rrn,
        item.stamp_ms,
        is_repeat,
        item.original_rrn,
        command.merchant,
        command.terminal,
        command.service,
        command.brand,
        command.amount_minor,
        command.card_token,
        command.business_date,
        command.stan,
        command.dcc,
        command.original_key,
        item.original_stamp_ms,
    )


def result_of_response(
    item: OutboxItem, response: Response, codes: Codes = DEFAULT_CODES, *, is_repeat: bool = False
) -> AcquirerResult:
    """Convert the response to a pending payment into the result that the ledger stores."""
    code = response.code
    if code == APPROVED:
        return AcquirerResult(item.rrn, code, response.approval_code)
    if code in codes.conditional:
        result = give_up(item, f"the acquirer's approval has conditions (code {code})", NOT_OFFERED)
        return replace(result, approval_code=response.approval_code or code)
    # A repeat that was not processed says nothing about the request before it.
    if code in codes.uncertain or (is_repeat and code in codes.repeat):
        return give_up(item, f"the acquirer could not decide (code {code})", NOT_OFFERED)
    return AcquirerResult(item.rrn, code, reason=_REASONS.get(code, "declined by the acquirer"))


def give_up(item: OutboxItem, cause: str, code: str = NO_RESPONSE) -> AcquirerResult:
    """Build the result that declines a pending payment and reverses any charge (Q4)."""
    reason = unavailable_reason(item.command.service, cause)
    return AcquirerResult(item.rrn, code, reason=reason, needs_reversal=True)


def decline_unsent(command: Command, cause: str) -> AcquirerResult:
    """Build the result that declines a payment which its link cannot take (Q7)."""
    return AcquirerResult("", NOT_OFFERED, reason=unavailable_reason(command.service, cause))


def may_repeat(item: OutboxItem, detects_duplicates: bool, now_ms: int) -> bool:
    """Whether a pending payment that may have been sent before may be sent again (Q5)."""
    # After a correction of the time, a timestamp far in the future says nothing about its age.
    return detects_duplicates and abs(now_ms - item.stamp_ms) <= REPEAT_AGE_MAX_MS


def is_sale_of(receipt: Receipt, item: OutboxItem) -> bool:
    """Whether the ledger's final receipt accepts the acquirer's approval of this item."""
    return receipt.outcome == Outcome.APPROVED and receipt.rrn == item.rrn


def is_own_reversal(item: OutboxItem) -> bool:
    """Whether an item is the centre's reversal of a payment that the acquirer may not have."""
    return item.rrn == item.original_rrn


def may_precede_payment(item: OutboxItem, remembers_reversals: bool) -> bool:
    """Whether the acquirer may forget this reversal, and then receive and approve its payment."""
    return is_own_reversal(item) and not item.was_approved and not remembers_reversals


class Reply(enum.Enum):
    """What the response to an advice or reversal means for it."""

    ACCEPTED = enum.auto()
    NOTHING_TO_REVERSE = enum.auto()
    REPEAT = enum.auto()
    REJECTED = enum.auto()


def judge_reply(
    item: OutboxItem, code: str, codes: Codes, *, is_reversed: bool, was_refused: bool
) -> Reply:
    """Interpret the response to an advice or reversal. An unknown code is a rejection (Q8).

    `is_reversed` says that the acquirer has accepted an earlier reversal of the same payment.
    `was_refused` says that it has deferred or rejected an earlier copy of this version.
    """
    if code == APPROVED:
        return Reply.ACCEPTED
    if code in codes.duplicate:
        # A later version may be the duplicate of a copy that was rejected or found nothing.
        may_have_failed = was_refused or item.version > 0
        is_applied = not may_have_failed or (is_reversed and is_own_reversal(item))
        return Reply.ACCEPTED if is_applied else Reply.REJECTED
    if code in codes.repeat:
        return Reply.REPEAT
    if is_own_reversal(item) and code in codes.nothing_to_reverse:
        if is_reversed:
            return Reply.ACCEPTED
        if not item.was_approved:
            return Reply.NOTHING_TO_REVERSE
    return Reply.REJECTED


def next_items(outbox: Outbox) -> Iterator[OutboxItem]:
    """Yield the oldest item of each payment. The others wait until it has left the outbox (Q4)."""
    seen: set[str] = set()
    for item in outbox:
        if (rrn := item.payment_rrn) not in seen:
            seen.add(rrn)
            yield item


class CircuitBreaker:
    """Stops payments to an acquirer that is connected but does not answer them.

    Only responses to payments close it, because such an acquirer may still answer echoes.
    """

    def __init__(self) -> None:
        self._failures = 0
        self._trial_at = 0.0

    @property
    def is_open(self) -> bool:
        """Whether payments are being refused, apart from trials."""
        return self._failures >= BREAKER_FAILURES

    def admit(self, now: float) -> bool:
        """Whether a payment may be sent. While open, one is admitted per cooldown."""
        if not self.is_open:
            return True
        if now < self._trial_at:
            return False
        self._trial_at = now + BREAKER_COOLDOWN_S
        return True

    def record_response(self) -> None:
        """Close the breaker, because a payment was answered in time."""
        self._failures = 0

    def record_timeout(self, now: float) -> None:
        """Count an unanswered payment."""
        self._failures += 1
        if self._failures == BREAKER_FAILURES:
            self._trial_at = now + BREAKER_COOLDOWN_S
