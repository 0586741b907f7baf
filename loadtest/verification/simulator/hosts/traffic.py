"""Traffic for runs with acquirers or retention, which reaches cases that ordinary traffic lacks."""

from collections.abc import Callable, Collection
from typing import Final

from loadtest.client.request import REVERSIBLE, Request, Type
from loadtest.client.services import Service
from loadtest.load.traffic import Action, TrafficGenerator
from node.ledger.horizon import add_days

_LATE_SHARE: Final = 0.2


class FollowUpTraffic(TrafficGenerator):
    """The usual traffic, with more of the follow-ups that are forwarded to acquirers."""

    def next(self) -> Action:
        """Return a follow-up or an inquiry for one request in four, and else the usual one."""
        if self._next or self._random.random() < 0.75:
            return super().next()
        if self._recent_requests and self._random.random() < 0.25:
            return Action(self.inquiry(self._recent_requests[-1].key))
        kind = self._random.choice((Type.CAPTURE, Type.REFUND, Type.VOID, Type.REVERSAL))
        return Action(self.pay(Service.CREDIT, kind))


class DatedTraffic(FollowUpTraffic):
    """Closes each business date, and returns to requests that are archived or nearly so.

    `today` returns the date on the terminal's clock, and `days` is the retention.
    """

    def __init__(
        self, seed: int, number: int, tag: str, today: Callable[[], int], days: int
    ) -> None:
        super().__init__(seed=seed, number=number, tag=tag, business_date=today())
        self._today = today
        self._days = days
        self._sent: dict[str, Request] = {}

    def next(self) -> Action:
        """Return the daily close if one is due, sometimes a late request, and else the usual."""
        today = self._today()
        if self._date != today:
            self._next.append(Action(self.close()))
            self.set_date(today)
        action = None
        if not self._next and self._random.random() < _LATE_SHARE:
            date = add_days(today, -self._days - self._random.randrange(4))
            action = self.revisit(
                {k for k, each in self._sent.items() if each.business_date == date}
            )
        action = action or super().next()
        if action.request.key:
            self._sent[action.request.key] = action.request
        return action

    def revisit(self, keys: Collection[str]) -> Action | None:
        """Retry, reverse, refund or inquire about one of `keys`; None if it sent none of them."""
        requests = [each for key, each in self._sent.items() if key in keys]
        if not requests:
            return None
        request, draw = self._random.choice(requests), self._random.random()
        if draw < 0.5 and request.type in REVERSIBLE:
            if draw < 0.25 and request.type == Type.SALE:
                return Action(self.follow(request, Type.REFUND, 1))
            return Action(self.follow(request, Type.REVERSAL, request.amount_minor))
        if self._random.random() < 0.5:
            return Action(self.inquiry(request.key))
        self._repeated = request
        return Action(request, again=True)
