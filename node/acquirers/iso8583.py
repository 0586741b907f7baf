"""Encodes and decodes both ends' ISO 8583:1987 messages (docs/acquirer-protocol.md). No I/O.

Importing this module needs the `acquirers` extra. An error names a field, and never its content.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import UTC, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple

import iso8583
from iso8583.specs import default_ascii

from kessai_wire.services import SETTLEMENT_CURRENCY
from kessai_wire.values import Dcc, Service
from node.acquirers.currencies import CURRENCY_OF_NUMBER, NUMBER_OF_CURRENCY
from node.acquirers.framing import add_length_prefix
from node.acquirers.messages import (
    MESSAGE_TYPE,
    NETWORK_KINDS,
    ONLINE_KINDS,
    InvalidMessage,
    Kind,
    Request,
    Response,
)

Fields = dict[str, str]
"""A message's fields by number. The message type is under "t"."""

_YEN: Final = NUMBER_OF_CURRENCY[SETTLEMENT_CURRENCY]
_PURCHASE, _REFUND = "000000", "200000"  # field 3
_REVERSAL_REASONS: Final = {Kind.VOID: "17", Kind.REVERSAL: "68"}  # field 39
_NETWORK_CODES: Final = {Kind.SIGN_ON: "001", Kind.ECHO: "301"}  # field 70
_SIGN_OFF: Final = "002"
_ACCEPTED, _NOT_SUPPORTED = "00", "40"
_BINARY_FIELDS: Final = frozenset({"p", "1", "52", "64", "96", "128"})
_REPEATED_FIELDS: Final[tuple[str, ...]] = ("3", "4", "7", "11", "37", "41", "42", "49", "70")

_SERVICE_NAMES: Final = {int(service): service.name for service in Service}
_RESPONSE_TYPES: Final = {each: f"{int(each) + 10:04d}" for each in MESSAGE_TYPE.values()}
_REQUEST_TYPES: Final = {
    response[:3] + repeat: request
    for request, response in _RESPONSE_TYPES.items()
    for repeat in "01"
}

# The accepted content of each field that is read. Two letters are the tag of an item in field 48.
_PATTERNS: Final = {
    name: re.compile(pattern).fullmatch
    for name, pattern in {
        "3": f"{_PURCHASE}|{_REFUND}",
        "4": "[0-9]{12}",
        "6": "[0-9]{12}",
        "11": "[0-9]{6}",
        "37": "[0-9A-Za-z]{12}",
        "38": " *[0-9A-Za-z]* *",
        "39": "[0-9A-Z]{2}",
        "42": "[0-9A-Za-z-]+ *",
        "49": _YEN,
        "51": "|".join(CURRENCY_OF_NUMBER),
        "63": "[0-9A-Za-z_-]{4,64}",
        "70": "[0-9]{3}",
        "BD": "[0-9]{8}",
        "BR": "[0-9A-Za-z_-]{0,24}",
        "OR": "[0-9A-Za-z]{12}",
        "RT": r"[0-9]{1,16}(\.[0-9]{1,14})?",
        "SV": "|".join(_SERVICE_NAMES.values()),
        "TI": "[0-9A-Za-z-]{1,13}",
    }.items()
}
_ITEM_HEADER: Final = re.compile("([A-Z]{2})([0-9]{2})").match


def _adapt_field(name: str, standard: Mapping[str, Any]) -> dict[str, Any]:
    """Adapt the library's definition of a field, so that one that is not read may hold any data."""
    if name in _BINARY_FIELDS:
        return {**standard, "data_enc": "b", "max_len": 8}
    longest = 10 ** standard["len_type"] - 1 or standard["max_len"]
    return {**standard, "data_enc": "latin-1", "max_len": longest}


_SPEC: Final = {name: _adapt_field(name, field) for name, field in default_ascii.items()}


class NetworkRequest(NamedTuple):
    """An 0800 message from the acquirer, and the frame that responds to it."""

    response_frame: bytes
    is_sign_off: bool


def pack(fields: Fields) -> bytes:
    """Encode fields as a frame. Raises `InvalidMessage`."""
    try:
        return add_length_prefix(iso8583.encode(fields, _SPEC)[0])
    except iso8583.EncodeError as problem:
        field = problem.field
    # Raised outside the handler, because the library's exception holds the whole message.
    raise InvalidMessage(f"field {field} cannot be encoded")


def unpack(message: bytes) -> Fields:
    """Decode a message, without its length prefix, into fields. Raises `InvalidMessage`."""
    try:
        return iso8583.decode(message, _SPEC)[0]
    except iso8583.DecodeError as problem:
        names = {"t": "the message type", "p": "the bitmap", "1": "the bitmap"}
        place = names.get(problem.field, f"field {problem.field}")
    except KeyError:  # a field above 128
        place = "the bitmap"
    raise InvalidMessage(f"it is malformed at {place}")


def _read(fields: Fields, name: str, default: str | None = None) -> str:
    """Return a validated field, which is required unless it has a default."""
    value = fields.get(name)
    if value is None and default is not None:
        return default
    if value is None or not _PATTERNS[name](value):
        place = f"field {name}" if name.isdigit() else f"item {name} of field 48"
        raise InvalidMessage(f"{place} is {'missing' if value is None else 'invalid'}")
    return value


def encode_request(request: Request) -> bytes:
    """Encode a request as a frame. Raises `InvalidMessage` for values that the API refuses."""
    kind, message_type = request.kind, MESSAGE_TYPE[request.kind]
    fields = {
        "t": message_type[:3] + "1" if request.is_repeat else message_type,
        "7": _format_time(request.stamp_ms // 1000),
        "37": request.rrn,
    }
    if kind in NETWORK_KINDS:
        if request.terminal:  # the setting `sign_on_name`
            fields["48"] = f"SN{len(request.terminal):02d}{request.terminal}"
        return pack(fields | {"11": request.rrn[-6:], "70": _NETWORK_CODES[kind]})
    fields["3"] = _REFUND if kind is Kind.REFUND else _PURCHASE
    fields["4"] = f"{request.amount_minor:012d}"
    fields["11"] = f"{request.stan:06d}"
    fields["42"] = request.merchant.ljust(15)
    fields["48"] = _encode_items(request)
    fields["49"] = _YEN
    if len(request.terminal) <= 8:  # a truncated ID could be another terminal's
        fields["41"] = request.terminal.ljust(8)
    if request.card_token:
        fields["63"] = request.card_token
    if kind in _REVERSAL_REASONS:
        fields["39"] = _REVERSAL_REASONS[kind]
    if request.original_key:
        _, _, stan, original_type = request.original_key.split(".")
        fields["90"] = (original_type + stan).ljust(42, "0")
    if (dcc := request.dcc) is not None:
        fields["6"] = f"{dcc.card_amount_minor:012d}"
        fields["51"] = NUMBER_OF_CURRENCY.get(dcc.card_currency, "")
        if rate := _format_rate(dcc.rate):
            fields["10"] = rate
    return pack(fields)


@lru_cache(maxsize=16)
def _format_time(unix_s: int) -> str:
    """Format a time for field 7."""
    return f"{datetime.fromtimestamp(unix_s, UTC):%m%d%H%M%S}"


def _format_rate(rate: str) -> str:
    """Round a rate for field 10: the number of decimals, then 7 digits. "" if it does not fit."""
    for decimals in range(7, -1, -1):
        if 0 < (digits := round(Decimal(rate).scaleb(decimals))) < 10**7:
            return f"{decimals}{digits:07d}"
    return ""


def _encode_items(request: Request) -> str:
    """Build field 48 from the values that no standard field can hold."""
    items = (
        ("TI", request.terminal),
        ("BD", f"{request.business_date:08d}"),
        ("SV", _SERVICE_NAMES.get(request.service, "")),
        ("BR", request.brand),
        ("OR", request.original_rrn),
        ("RT", request.dcc.rate if request.dcc else ""),
    )
    return "".join([f"{tag}{len(value):02d}{value}" for tag, value in items if value])


def _decode_items(text: str) -> Fields:
    """Split field 48 into its items, by tag. Raises `InvalidMessage`."""
    items, position = {}, 0
    while position < len(text):
        header = _ITEM_HEADER(text, position)
        if header is None or (position := header.end() + int(header[2])) > len(text):
            raise InvalidMessage("field 48 is invalid")
        items[header[1]] = text[header.end() : position]
    return items


def decode_from_acquirer(message: bytes) -> Response | NetworkRequest:
    """Decode a message that a node has received. Raises `InvalidMessage`."""
    fields = unpack(message)
    if fields["t"] in ("0800", "0801"):
        code = _read(fields, "70")
        is_known = code in (*_NETWORK_CODES.values(), _SIGN_OFF)
        response = Response("0800", "", _ACCEPTED if is_known else _NOT_SUPPORTED)
        return NetworkRequest(encode_response(response, fields), code == _SIGN_OFF)
    if (request_type := _REQUEST_TYPES.get(fields["t"])) is None:
        raise InvalidMessage("its message type is not that of a response")
    _read(fields, "49", _YEN)
    return Response(
        request_type,
        _read(fields, "37"),
        _read(fields, "39"),
        int(_read(fields, "4", "0")),
        _read(fields, "38", "").strip(),
    )


def decode_request(fields: Fields) -> Request:
    """Build the request that an acquirer has received. Raises `InvalidMessage`.

    `stamp_ms` is 0 and `original_key` is empty, because a message has only parts of them.
    """
    kind, rrn, is_repeat = _read_kind(fields), _read(fields, "37"), fields["t"].endswith("1")
    if kind in NETWORK_KINDS:
        name = _decode_items(fields.get("48", "")).get("SN", "")
        return Request(kind, rrn, 0, is_repeat, terminal=name)
    _read(fields, "49")
    items, dcc = _decode_items(fields.get("48", "")), None
    if "6" in fields:
        currency = CURRENCY_OF_NUMBER[_read(fields, "51")]
        dcc = Dcc(int(_read(fields, "6")), currency, _read(items, "RT"))
    return Request(
        kind,
        rrn,
        0,
        is_repeat,
        "" if kind in ONLINE_KINDS else _read(items, "OR"),
        _read(fields, "42").rstrip(),
        _read(items, "TI"),
        int(Service[_read(items, "SV")]),
        _read(items, "BR", ""),
        int(_read(fields, "4")),
        _read(fields, "63", ""),
        int(_read(items, "BD")),
        int(_read(fields, "11")),
        dcc,
    )


def _read_kind(fields: Fields) -> Kind:
    """Return what a received request asks for. Raises `InvalidMessage`."""
    match fields["t"]:
        case "0100" | "0101" if _read(fields, "3") == _PURCHASE:
            return Kind.AUTHORISE
        case "0200" | "0201" if _read(fields, "3") == _PURCHASE:
            return Kind.SALE
        case "0220" | "0221":
            return Kind.REFUND if _read(fields, "3") == _REFUND else Kind.CAPTURE
        case "0420" | "0421":
            is_void = _read(fields, "39") == _REVERSAL_REASONS[Kind.VOID]
            return Kind.VOID if is_void else Kind.REVERSAL
        case "0800" | "0801":
            for kind, code in _NETWORK_CODES.items():
                if _read(fields, "70") == code:
                    return kind
    raise InvalidMessage("it is no supported request")


def encode_response(response: Response, request_fields: Fields) -> bytes:
    """Encode a response as a frame, with the identifying fields of its request."""
    fields = {name: request_fields[name] for name in _REPEATED_FIELDS if name in request_fields}
    fields["t"] = _RESPONSE_TYPES[response.request_type]
    fields["39"] = response.code
    if response.rrn:
        fields["37"] = response.rrn
    if response.amount_minor:
        fields["4"] = f"{response.amount_minor:012d}"
    if response.approval_code:
        fields["38"] = response.approval_code.ljust(6)
    return pack(fields)
