"""The settings that adapt a link to an acquirer's host (docs/acquirer-protocol.md). No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Annotated, Final

import msgspec

_CODE_PATTERN: Final = "^[0-9A-Z]{2}$"
_NOT_FOUND_CODES: Final = ("12", "21", "25", "56", "76", "79", "94")
_DUPLICATE_CODES: Final = ("26", "94")

Code = Annotated[
    str,
    msgspec.Meta(
        pattern=_CODE_PATTERN,
        description='a response code of two digits or capital letters in quotes, such as "09"',
    ),
]


class Codes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What an acquirer's response codes mean. Only `00` approves, whatever is listed here.

    A payment is declined and reversed after a `conditional` approval, which the terminal's API
    cannot express, and after an `uncertain` code, which does not rule out a charge.

    An advice or reversal is sent again after a `repeat` code, and is complete after a `duplicate`
    code. Kessai's own reversal is also complete if there was `nothing_to_reverse`.
    """

    conditional: tuple[Code, ...] = ("08", "10", "11", "16", "32", "85", "87")
    uncertain: tuple[Code, ...] = ("09", "68", "91", "94", "96")
    repeat: tuple[Code, ...] = ("06", "09", "19", "22", "28", "68", "90", "91", "92", "96")
    nothing_to_reverse: tuple[Code, ...] = ("12", "21", "25", "94")
    duplicate: tuple[Code, ...] = ()


DEFAULT_CODES: Final = Codes()


class HostProfile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How an acquirer's host speaks ISO 8583."""

    codes: Codes = DEFAULT_CODES


def profile_errors(profile: HostProfile, name: str) -> Iterator[str]:
    """Yield a message per setting of acquirer `name` that is unusable or could lose money."""
    for key, problem in _code_errors(profile.codes):
        yield f"{key} of {name}: {problem}"


def _code_errors(codes: Codes) -> Iterator[tuple[str, str]]:
    """Yield the key and the problem of each code set in which a typo would go unnoticed."""
    sets: dict[str, tuple[str, ...]] = msgspec.structs.asdict(codes)
    for key, listed in sets.items():
        for code in listed:
            if code == "00" or not re.fullmatch(_CODE_PATTERN, code):
                yield f"codes.{key}", f"expected a response code other than 00, not {code!r}"
    for key in ("conditional", "uncertain"):
        reversed_codes = (*codes.conditional, *codes.uncertain)
        if lost := [code for code in getattr(DEFAULT_CODES, key) if code not in reversed_codes]:
            problem = "a payment with such a code could be declined and stay charged"
            yield f"codes.{key}", f"must keep {', '.join(lost)}: {problem}"
    for key, allowed in (("nothing_to_reverse", _NOT_FOUND_CODES), ("duplicate", _DUPLICATE_CODES)):
        if others := [code for code in sets[key] if code not in allowed]:
            problem = f"a rejection with {', '.join(others)} would go unreported"
            yield f"codes.{key}", f"expected some of {', '.join(allowed)}: {problem}"
    for key in ("nothing_to_reverse", "duplicate"):
        if shared := [code for code in sets[key] if code in codes.repeat]:
            yield f"codes.{key}", f"{', '.join(shared)} cannot be in codes.repeat as well"
