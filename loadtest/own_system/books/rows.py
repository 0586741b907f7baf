"""Reads the rows of a user's `charges` or `look_up`, and checks them."""

import numbers
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from itertools import islice
from pathlib import Path
from typing import Final, cast

from deploy.inputs.values import InputError
from loadtest.evidence.charges import Booking
from loadtest.own_system.books.instance import Instance
from loadtest.own_system.sending.loader import UserCodeFailed, describe_type, running_user_code

_MAX_ID_LENGTH: Final = 64
_MAX_AMOUNT: Final = 2**63
_MAX_SHOWN_LENGTH: Final = 40
_BATCH_ROWS: Final = 1_000
_NUMBERS: Final = (int, numbers.Real, Decimal)  # `int` spares most rows the slow abstract check

_FLOAT_ERROR: Final = 0.001
"""How far a float may be from a whole number. For example, 19.99 * 100 is 1998.9999999999998."""

_MAX_BOOKINGS_OF_ONE_ID: Final = 1_000
"""Far more than a terminal's retries can cause in a drill."""

_LOOK_UP_PAUSES_S: Final = (0.1, 0.5, 2.0)
"""The waits before an id is asked for again. The last outlasts a rate limit for each second."""


class RowReader:
    """Lists over the connection `system`, which `connect` can replace. Raises `InputError`."""

    def __init__(self, path: Path, connect: Callable[[], Instance]) -> None:
        self._path = path
        self._connect = connect
        self.system = connect()

    def call_charges(self, prefix: str) -> Iterator[object]:
        """Yield the user's rows, each as a tuple if it is a sequence."""
        path = self._path
        with running_user_code(path, "charges"):
            listed: object = self.system.list_rows("charges", prefix)
            rows = map(_to_fields, listed) if isinstance(listed, Iterable) else None
        if isinstance(listed, dict):
            raise InputError(f"{path}: charges returned a dict, which cannot show a duplicate")
        if rows is None:
            raise InputError(
                f"{path}: charges returned {describe_type(listed)}; expected pairs of id and amount"
            )
        while True:
            with running_user_code(path, "charges"):
                batch = list(islice(rows, _BATCH_ROWS))
            if not batch:
                return
            yield from batch

    def call_look_up(self, ids: Path) -> Iterator[object]:
        """Yield each id in a file with each of its amounts."""
        with ids.open(encoding="ascii") as lines:
            for id_ in map(str.rstrip, lines):
                yield from ((id_, amount) for amount in self._look_up_with_retries(id_))

    def _look_up_with_retries(self, id_: str) -> list[object]:
        """Among thousands of requests one may fail, which must not void the other answers."""
        for pause_s in _LOOK_UP_PAUSES_S:
            with suppress(UserCodeFailed):
                return self._look_up(id_)
            self.system.sleep(pause_s)
            with suppress(Exception):  # its connection may be broken
                self.system.call("close")
            with suppress(UserCodeFailed):
                self.system = self._connect()
        return self._look_up(id_)

    def _look_up(self, id_: str) -> list[object]:
        with running_user_code(self._path, "look_up"):
            found: object = self.system.list_rows("look_up", id_)
            is_list = isinstance(found, Iterable) and not isinstance(found, str | bytes | dict)
            rows = cast(Iterable[object], found if is_list else [found])
            amounts = list(islice(rows, _MAX_BOOKINGS_OF_ONE_ID + 1))
        wrong = [each for each in amounts if not isinstance(each, _NUMBERS)]
        if wrong or not is_list:
            raise InputError(
                f"{self._path}: look_up gave {describe_type((wrong or amounts)[0])}; return a list "
                "of amounts, which is empty if the id is not found"
            )
        if len(amounts) > _MAX_BOOKINGS_OF_ONE_ID:
            raise InputError(
                f"{self._path}: look_up gave over {_MAX_BOOKINGS_OF_ONE_ID:,} bookings for one id; "
                "does it return one page again and again, or ignore the id?"
            )
        return amounts


def to_minor_units(amount: object) -> int | None:
    """Return an amount as an `int`; None if it is no whole number."""
    if not isinstance(amount, _NUMBERS) or isinstance(amount, bool):
        return None
    try:
        whole = cast(int, round(amount))
    except ArithmeticError, TypeError, ValueError:  # infinite, or not a number
        return None
    if abs(whole) >= _MAX_AMOUNT:
        return None
    if whole == amount:
        return whole
    is_exact_type = isinstance(amount, Decimal | numbers.Rational)
    return None if is_exact_type or abs(float(amount) - whole) > _FLOAT_ERROR else whole


def describe_amount(value: object) -> str:
    """Show a number that `to_minor_units` has refused. Anything else may be a secret."""
    if isinstance(value, _NUMBERS) and not isinstance(value, bool):
        with suppress(ValueError):  # Python refuses to print thousands of digits
            if len(text := str(value)) <= _MAX_SHOWN_LENGTH:
                return text
        return "a number with too many digits"
    return describe_type(value)


def _to_fields(row: object) -> object:
    """Return a row's fields as a tuple, or else the row. This can run a library's code."""
    if isinstance(row, str | bytes | Mapping):
        return row
    # A row of sqlite3 or of an ODBC driver may only have an index.
    return tuple(cast(Iterable[object], row)) if _is_sequence(row) else row


def _is_sequence(row: object) -> bool:
    """Whether `tuple` can take the object."""
    return isinstance(row, Iterable) or hasattr(row, "__getitem__")


def parse_booking(row: object, path: str, prefix: str) -> Booking | None:
    """Return a row as a booking; None if it belongs to another run. Raises `InputError`."""
    expected = f"{path}: charges must list pairs of id and amount"
    if not isinstance(row, tuple):
        raise InputError(f"{expected}, but listed {describe_type(row)}")
    if len(row) != 2:
        raise InputError(f"{expected}, but a row has {len(row)} fields")
    id_, amount = row
    if not isinstance(id_, str):
        raise InputError(f"{expected}, but an id is {describe_type(id_)}, and not a str")
    id_ = id_.strip().upper()  # a fixed-width field pads it, and a database may fold its case
    if not id_.startswith(prefix):
        return None
    if len(id_) > _MAX_ID_LENGTH or not id_.isprintable():
        raise InputError(f"{expected}, but an id is too long or has control characters")
    if isinstance(amount, bool) or not isinstance(amount, _NUMBERS):
        raise InputError(f"{expected}, but an amount is {describe_type(amount)}; use int()")
    if (whole := to_minor_units(amount)) is None:
        raise InputError(
            f"{expected}, but the amount of {id_} is {describe_amount(amount)}, which is no whole "
            "number of minor units"
        )
    return id_, whole
