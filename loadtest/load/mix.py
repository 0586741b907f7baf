"""A user-defined traffic mix, and the terminal that generates it."""

from typing import Final

import msgspec

from loadtest.client.request import Call, Request, Type
from loadtest.client.services import Service
from loadtest.load.traffic import AMOUNT_SPREAD, Amounts, TrafficGenerator

_PURCHASES_PER_TOP_UP: Final = 1000


class Share(msgspec.Struct, frozen=True):
    """The relative frequency and the amounts of one kind of transaction."""

    service: int
    type: int
    weight: float
    amount: int
    max_amount: int
    spread: float = AMOUNT_SPREAD


class Mix(msgspec.Struct, frozen=True):
    """A validated mix (`mix_file` reads one). `calls` has the weights of closes and inquiries."""

    payments: tuple[Share, ...]
    calls: dict[Call, float] = {}
    declined_percent: float = 0.0
    repeated_percent: float = 0.0


class MixedTraffic(TrafficGenerator):
    """Generates a `Mix`. One well-funded account per service keeps extra top-ups rare."""

    def __init__(self, mix: Mix, *, seed: int, number: int, tag: str, business_date: int) -> None:
        super().__init__(seed=seed, number=number, tag=tag, business_date=business_date)
        self._shares = {(Service(each.service), Type(each.type)): each for each in mix.payments}
        self._weights = {kind: each.weight for kind, each in self._shares.items()} | mix.calls
        self._declined_share = mix.declined_percent / 100
        self._repeated_share = mix.repeated_percent / 100

    def _amounts(self, service: Service, kind: Type) -> Amounts:
        """Return the mix's amount distribution for this transaction, or the default one."""
        if share := self._shares.get((service, kind)):
            return share.amount, share.max_amount, share.spread
        return super()._amounts(service, kind)

    def _top_up_amount(self, service: Service, kind: Type) -> int:
        """Draw a top-up amount from the traffic mix's distribution for the service."""
        return self._amount(service, kind)

    def _refill(self, service: Service, token: str, needed: int) -> Request | None:
        """Build a stored-value top-up large enough for many purchases of the given amount."""
        return self._top_up(service, token, needed * _PURCHASES_PER_TOP_UP)

    def _customer_token(self, service: Service) -> str:
        """Return the card token, `SERVICE-TERMINAL`, that this terminal uses for a service."""
        return f"{service.name}-{self.terminal}"
