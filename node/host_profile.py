"""The settings that adapt a link to an acquirer's host (docs/acquirer-protocol.md). No I/O."""

import re
from collections.abc import Iterator
from typing import Annotated, Final, Literal

import msgspec

NUMERIC_FIELDS: Final = frozenset({*range(2, 28), 32, 33, 49, 50, 51, 53, *range(66, 91), 99, 100})
"""The fields that hold only digits, and that are packed if a profile's numbers are BCD."""

_OWN_FIXED_FIELDS: Final = {
    3: 6, 4: 12, 6: 12, 7: 10, 10: 8, 11: 6, 37: 12, 38: 6, 39: 2, 41: 8, 42: 15, 49: 3, 51: 3,
    70: 3, 90: 42,
}  # fmt: skip
"""The lengths of the fixed fields that Kessai fills or reads."""

_OWN_VARIABLE_FIELDS: Final = {48: 3, 63: 2}
"""The shortest length prefixes that suit the others."""

_LOCAL_TIME_FIELDS: Final = {12: 6, 13: 4}
_CARD_DATA_FIELDS: Final = frozenset({2, 14, 34, 35, 36, 45, 52, 55, 64, 96, 128})
_TERTIARY_BITMAP_FIELD: Final = 65
_ASCII_LENGTH_MIN_BYTES: Final = 4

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
NetworkCode = Annotated[
    str,
    msgspec.Meta(pattern="^[0-9]{3}$", description='three digits in quotes, such as "301"'),
]
OptionalNetworkCode = Annotated[
    str,
    msgspec.Meta(pattern="^([0-9]{3})?$", description='three digits, such as "001", or ""'),
]
HexBytes = Annotated[
    str,
    msgspec.Meta(
        pattern="^([0-9A-Fa-f]{2}){0,64}$",
        description='up to 64 bytes as pairs of hexadecimal digits, such as "6000010000"',
    ),
]
FieldValue = Annotated[
    str,
    msgspec.Meta(pattern="^[ -~]{0,200}$", description="up to 200 ASCII characters in quotes"),
]


class Framing(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What surrounds each message."""

    length_bytes: Annotated[int, msgspec.Meta(ge=2, le=8)] = 2
    """Size of the length prefix, from 2 to 8 bytes."""
    length_encoding: Literal["binary", "little-endian", "ascii", "bcd"] = "binary"
    """Encoding of the length: `"binary"` (big-endian), `"little-endian"`, `"ascii"` or `"bcd"`."""
    length_includes_itself: bool = False
    """Whether the length counts the prefix. It always counts the header and the trailer."""
    header: HexBytes = ""
    """Bytes before each message, in hexadecimal. A received header may have any content of that
    size."""
    trailer: HexBytes = ""
    """Bytes after each message, in hexadecimal."""


class Encoding(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How all fields are written."""

    bitmap: Literal["binary", "hex"] = "binary"
    """`"hex"` writes the bitmaps, and fields 52, 64, 96 and 128, as hexadecimal text."""
    text: Literal["ascii", "ebcdic"] = "ascii"
    """Character set: `"ascii"`, or `"ebcdic"` for code page 037."""
    numbers: Literal["text", "bcd"] = "text"
    """`"bcd"` packs the message type, the numeric fields and the lengths of variable fields. An odd
    number of digits gets a zero: before a fixed field, and after a variable one."""


class FieldFormat(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One field's format: a fixed `length`, or a length `prefix` of that many digits."""

    number: Annotated[int, msgspec.Meta(ge=2, le=128)]
    """Number of the field, from 2 to 128."""
    length: Annotated[int, msgspec.Meta(ge=0, le=999)] = 0
    """Its fixed length in characters, digits or bytes."""
    prefix: Annotated[int, msgspec.Meta(ge=0, le=6)] = 0
    """The number of digits in its length prefix, up to 6."""
    encoding: Literal["standard", "text", "bcd", "binary"] = "standard"
    """`"text"`, `"bcd"` or `"binary"`. With `"standard"`, the acquirer's `encoding` table
    decides."""
    value: FieldValue = ""
    """A constant for every payment, advice and reversal, such as a merchant type in field 18. Not
    for a field that Kessai fills, or one for card data."""


class Network(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The values of field 70. A request from the host is accepted if it has one of them."""

    sign_on: OptionalNetworkCode = "001"
    """The code of a sign-on. With `""`, a connection starts with an echo instead."""
    sign_off: NetworkCode = "002"
    """The code of the acquirer's sign-off."""
    echo: NetworkCode = "301"
    """The code of an echo from either side."""
    acknowledged: tuple[NetworkCode, ...] = ()
    """Further values to which a node responds `00`, such as `"201"` for a cutover."""


class Codes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What an acquirer's response codes mean. Only `00` approves, whatever is listed here.

    A payment is declined and reversed after a `conditional` approval, which the terminal's API
    cannot express, and after an `uncertain` code, which does not rule out a charge.

    An advice or reversal is sent again after a `repeat` code, and is complete after a `duplicate`
    code. Kessai's own reversal is also complete if there was `nothing_to_reverse`.
    """

    conditional: tuple[Code, ...] = ("08", "10", "11", "16", "32", "85", "87")
    """A payment was approved in part or with conditions. Every default must stay in this list or in
    `uncertain`."""
    uncertain: tuple[Code, ...] = ("09", "68", "91", "94", "96")
    """A payment may have been charged. Every default must stay in this list or in `conditional`."""
    repeat: tuple[Code, ...] = ("06", "09", "19", "22", "28", "68", "90", "91", "92", "96")
    """An advice or reversal must be sent again. This list cannot share a code with
    `nothing_to_reverse` or `duplicate`."""
    nothing_to_reverse: tuple[Code, ...] = ("12", "21", "25", "94")
    """Kessai's own reversal found no charge. Only `12`, `21`, `25`, `56`, `76`, `79` and `94` are
    allowed."""
    duplicate: tuple[Code, ...] = ()
    """An earlier copy of an advice or reversal has taken effect. Only `26` and `94` are allowed."""


DEFAULT_CODES: Final = Codes()


class HostProfile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How an acquirer's host speaks ISO 8583."""

    codes: Codes = DEFAULT_CODES
    framing: Framing = Framing()
    encoding: Encoding = Encoding()
    fields: tuple[FieldFormat, ...] = ()
    network: Network = Network()
    unique_trace: bool = False
    """Whether [fields 11 and 41 are unique](acquirer-protocol.md#host-profiles), for a host or
    gateway that matches by them. If true, field 11 is derived from the RRN, and every terminal gets
    a field 41."""
    original_time: bool = True
    """Whether field 90 has the payment's time. Turn it off for a host that requires zeros there."""
    local_time: bool = False
    """Whether every request has fields 12 and 13: the time of field 7, in JST."""


DEFAULT_PROFILE: Final = HostProfile()


def extract_profile(settings: HostProfile) -> HostProfile:
    """Return the profile alone, from settings that include one."""
    return HostProfile(**{key: getattr(settings, key) for key in HostProfile.__struct_fields__})


def profile_errors(profile: HostProfile, name: str) -> Iterator[str]:
    """Yield a message per setting of acquirer `name` that is unusable or could lose money."""
    for key, problem in _code_errors(profile.codes):
        yield f"{key} of {name}: {problem}"
    framing, network = profile.framing, profile.network
    if framing.length_encoding == "ascii" and framing.length_bytes < _ASCII_LENGTH_MIN_BYTES:
        yield f"framing.length_bytes of {name}: an ASCII length needs at least 4"
    functions = (network.sign_on, network.sign_off, network.echo, *network.acknowledged)
    if len(set(functions)) < len(functions):
        yield f"network of {name}: expected a different code for each function"
    numbers = [field.number for field in profile.fields]
    for field in profile.fields:
        is_repeated = numbers.count(field.number) > 1
        if problem := "is listed twice" if is_repeated else _find_field_error(field, profile):
            yield f"fields of {name}: field {field.number} {problem}"


def _find_field_error(field: FieldFormat, profile: HostProfile) -> str:
    """Return why messages could not be encoded with a field's format and value, or else ""."""
    number, value = field.number, field.value
    fixed = _OWN_FIXED_FIELDS | (_LOCAL_TIME_FIELDS if profile.local_time else {})
    is_own = number in fixed or number in _OWN_VARIABLE_FIELDS
    if number == _TERTIARY_BITMAP_FIELD:
        return "announces a third bitmap, which is not supported"
    if bool(field.length) == bool(field.prefix):
        return "needs either `length`, or `prefix` for a variable length"
    if field.length != fixed.get(number, field.length):
        return f"is used by Kessai, and needs length = {fixed[number]}"
    if field.prefix < _OWN_VARIABLE_FIELDS.get(number, 0):
        return f"is used by Kessai, and needs a prefix of at least {_OWN_VARIABLE_FIELDS[number]}"
    if field.encoding == "binary" and (is_own or value):
        return "is sent or read as text or digits, and cannot be binary"
    if field.encoding == "bcd" and is_own and number not in NUMERIC_FIELDS:
        return "can hold letters, and cannot be BCD"
    if not value:
        return ""
    if is_own or number in _CARD_DATA_FIELDS:
        return "cannot have a value: Kessai fills it, or it is for card data or keys"
    if (number in NUMERIC_FIELDS or field.encoding == "bcd") and not value.isdigit():
        return f"needs a value of digits, not {value!r}"
    if len(value) != field.length if field.length else len(value) >= 10**field.prefix:
        return f"has a value of {len(value)} characters, which does not fit its length"
    return ""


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
