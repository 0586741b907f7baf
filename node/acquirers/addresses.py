"""Chooses which of an acquirer's addresses a link uses, and when it tries another (Q11). No I/O.

Times are seconds on the event loop's clock.

While the breaker is open (Q7), an unanswered payment starts a trial of a new connection, which must
answer one echo. The first trial uses the same address, and later ones the next. If every address
fails, but the one in use accepts connections, the link closes its connection once the requests have
ended. It counts as lost (Q10) only if it has not signed on again within the acquirer's timeout and
10 s more.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

RETURN_S: Final = 30.0
"""How often a link that uses a backup address tries the ones before it."""

TRIAL_ECHOES: Final = 5
"""How many echoes, one a second, such an address must answer before it gets any payment."""

LINGER_S: Final = 300.0
"""How long a replaced connection stays open beyond the acquirer's timeout, for late responses."""

USELESS_CONNECTIONS_MAX: Final = 2
"""After this many connections in a row that answered only the sign-on, the next address is used."""

REPLACE_PAUSES_S: Final = (5.0, 30.0, 120.0)
"""The pause after the first, second and any further attempt within `LINGER_S` to replace a
connection that answers no payments. It also limits how many replaced connections are open.
"""

AVOID_S: Final = (600.0, 1800.0, 3600.0)
"""How long a link stays away from an address that answered no payments, for each time in a row.

Only real payments can show that it works again, so a return that fails declines some of them.
"""


class AddressChooser:
    """Orders one link's addresses.

    After a connection that had worked, it starts again with the first that it does not avoid.
    After a failed attempt, it takes the next one.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        self.in_use = ""
        """The address at which the link is signed on; empty while it connects."""
        self.may_replace_at = -math.inf
        """When a connection that answers no payments may next be replaced."""
        self._addresses = list(addresses)
        self._next = addresses[0]
        self._useless_connections = 0
        self._replaced_at: list[float] = []
        self._stalls: Counter[str] = Counter()  # by address, since it last answered a payment
        self._avoided_until: dict[str, float] = {}

    def take_next(self) -> str:
        """Return the address for the next attempt of a link that is down."""
        address = self._next
        self._next = self._list_after(address)[0]
        return address

    def record_disconnection(self, now: float, *, has_answered: bool) -> None:
        """Note that the connection in use has ended, and whether it answered beyond its sign-on."""
        self._useless_connections = 0 if has_answered else self._useless_connections + 1
        if self._useless_connections >= USELESS_CONNECTIONS_MAX:
            self._next = self._list_after(self.in_use)[0]
        else:
            self._next = min(self._addresses, key=lambda address: self._is_avoided(address, now))
        self.in_use = ""

    def record_answered_payment(self) -> None:
        """Note that the address in use works."""
        self._stalls.pop(self.in_use, None)
        self._avoided_until.pop(self.in_use, None)

    def start_replacement(self, now: float) -> list[str]:
        """Note that the connection in use answers no payments, and list the addresses to try.

        The first time, that is the same address: a load balancer may have other hosts behind it.
        """
        self._replaced_at = [*(at for at in self._replaced_at if now - at < LINGER_S), now]
        self.may_replace_at = now + _backoff_s(REPLACE_PAUSES_S, len(self._replaced_at))
        earlier_stalls = self._stalls[self.in_use]
        self._stalls[self.in_use] += 1
        if not earlier_stalls:
            return [self.in_use]
        self._avoided_until[self.in_use] = now + _backoff_s(AVOID_S, earlier_stalls)
        return self._list_after(self.in_use)

    def list_preferred(self, now: float) -> list[str]:
        """List the addresses before the one in use to which the link may return."""
        earlier = self._addresses[: self._addresses.index(self.in_use)]
        return [address for address in earlier if not self._is_avoided(address, now)]

    def _is_avoided(self, address: str, now: float) -> bool:
        """Whether an address has lately answered no payments."""
        return now < self._avoided_until.get(address, -math.inf)

    def _list_after(self, address: str) -> list[str]:
        """List all addresses in their circular order, ending with `address`."""
        first = self._addresses.index(address) + 1
        return self._addresses[first:] + self._addresses[:first]


def _backoff_s(delays_s: Sequence[float], count: int) -> float:
    """Return the delay after `count` failures; the last one repeats."""
    return delays_s[min(count, len(delays_s)) - 1]
