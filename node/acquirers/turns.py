"""The order in which the messages for one acquirer are sent (Q9). No I/O.

- Reversals and voids go first, but every eighth place goes to a capture or refund if one is
  waiting.
- Within each of these two classes, merchants take turns, and so do the terminals of a merchant.
"""

from collections import OrderedDict, deque
from typing import Final

URGENT_TURNS_MAX: Final = 7
"""After this many reversals and voids in a row, a waiting capture or refund gets a turn."""


class _RoundRobin[T]:
    """A queue in which merchants take turns, and so do the terminals of each merchant."""

    def __init__(self) -> None:
        self._merchants: OrderedDict[str, OrderedDict[str, deque[T]]] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._merchants)

    def add(self, merchant: str, terminal: str, message: T) -> None:
        """Put a message behind the others of its terminal."""
        terminals = self._merchants.setdefault(merchant, OrderedDict())
        terminals.setdefault(terminal, deque()).append(message)

    def take(self) -> T:
        """Remove the next message, and move its merchant and terminal to the back."""
        merchant, terminals = self._merchants.popitem(last=False)
        terminal, messages = terminals.popitem(last=False)
        message = messages.popleft()
        if messages:
            terminals[terminal] = messages
        if terminals:
            self._merchants[merchant] = terminals
        return message


class Turns[T]:
    """The messages that are ready to be sent. Urgent ones go first, but cannot stop the others."""

    def __init__(self) -> None:
        self._urgent: _RoundRobin[T] = _RoundRobin()
        self._others: _RoundRobin[T] = _RoundRobin()
        self._urgent_turns = 0

    def add(self, merchant: str, terminal: str, message: T, *, is_urgent: bool) -> None:
        """Make a message wait for its turn."""
        (self._urgent if is_urgent else self._others).add(merchant, terminal, message)

    def take(self) -> T | None:
        """Remove and return the message whose turn it is, or None if there is none."""
        if self._urgent and (self._urgent_turns < URGENT_TURNS_MAX or not self._others):
            self._urgent_turns = self._urgent_turns + 1 if self._others else 0
            return self._urgent.take()
        self._urgent_turns = 0
        return self._others.take() if self._others else None
