"""Encodes and decodes both ends' ISO 8583:1987 messages (docs/acquirer-protocol.md). No I/O.

Importing this module needs the `acquirers` extra. An error names a field, and never its content.
"""

import base64
import hashlib
import re
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import lru_cache
from typing import Final, NamedTuple

from kessai_wire.services import SETTLEMENT_CURRENCY
from kessai_wire.values import JST, Dcc, Service
from node.acquirers.currencies import CURRENCY_OF_NUMBER, NUMBER_OF_CURRENCY
from node.acquirers.field_table import Fields, FieldTable
from node.acquirers.matching import SentRequests, Trace
from node.acquirers.messages import (
    MESSAGE_TYPE,
    NETWORK_KINDS,
    ONLINE_KINDS,
    InvalidMessage,
    Kind,
    Request,
    Response,
)
from node.host_profile import DEFAULT_PROFILE, HostProfile

DEFAULT_TABLE: Final = FieldTable(DEFAULT_PROFILE)
_SPEC: Final = DEFAULT_TABLE.spec  # for scripts that play an acquirer with pyiso8583

_YEN: Final = NUMBER_OF_CURRENCY[SETTLEMENT_CURRENCY]
_PURCHASE, _REFUND = "000000", "200000"  # field 3
_REVERSAL_REASONS: Final = {Kind.VOID: "17", Kind.REVERSAL: "68"}  # field 39
_ACCEPTED, _NOT_SUPPORTED = "00", "40"
_NETWORK_RESPONSE_TYPES: Final = {"0800": "0810", "0801": "0810", "0820": "0830", "0821": "0830"}
_TERMINAL_ID_MAX: Final = 8  # field 41
_STANS: Final = 999_999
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


class NetworkRequest(NamedTuple):
    """An 0800 or 0820 message from the acquirer, and the frame that responds to it."""

    response_frame: bytes
    is_sign_off: bool


def pack(fields: Fields, table: FieldTable = DEFAULT_TABLE) -> bytes:
    """Encode fields as a frame. Raises `InvalidMessage`."""
    return table.pack(fields)


def unpack(message: bytes, table: FieldTable = DEFAULT_TABLE) -> Fields:
    """Decode a message, without its framing, into fields. Raises `InvalidMessage`."""
    return table.unpack(message)


def _read(fields: Fields, name: str, default: str | None = None) -> str:
    """Return a validated field, which is required unless it has a default."""
    value = fields.get(name)
    if value is None and default is not None:
        return default
    if value is None or not _PATTERNS[name](value):
        place = f"field {name}" if name.isdigit() else f"item {name} of field 48"
        raise InvalidMessage(f"{place} is {'missing' if value is None else 'invalid'}")
    return value


def encode_request(
    request: Request, table: FieldTable = DEFAULT_TABLE, sent: SentRequests | None = None
) -> bytes:
    """Encode a request as a frame, and add it to `sent`.

    Raises `InvalidMessage` for values that the API refuses.
    """
    kind, profile = request.kind, table.profile
    message_type = MESSAGE_TYPE[kind]
    fields = {
        "t": message_type[:3] + "1" if request.is_repeat else message_type,
        "7": _format_time(request.stamp_ms // 1000),
        "37": request.rrn,
    }
    if profile.local_time:
        local = datetime.fromtimestamp(request.stamp_ms // 1000, JST)
        fields |= {"12": f"{local:%H%M%S}", "13": f"{local:%m%d}"}
    if kind in NETWORK_KINDS:
        if request.terminal:  # the setting `sign_on_name`
            fields["48"] = f"SN{len(request.terminal):02d}{request.terminal}"
        sign_on = profile.network.sign_on if kind is Kind.SIGN_ON else ""
        fields |= {"11": request.rrn[-6:], "70": sign_on or profile.network.echo}
    else:
        fields |= table.constants
        _add_payment_fields(fields, request, table)
    frame = table.pack(fields)
    if sent is not None:
        terminal = "" if kind in NETWORK_KINDS else fields.get("41", request.terminal)
        sent.add(_read_trace(fields, message_type, terminal))
    return frame


def _add_payment_fields(fields: Fields, request: Request, table: FieldTable) -> None:
    """Add the fields of a payment, an advice or a reversal."""
    kind, is_unique = request.kind, table.profile.unique_trace
    fields["3"] = _REFUND if kind is Kind.REFUND else _PURCHASE
    fields["4"] = f"{request.amount_minor:012d}"
    fields["11"] = _derive_stan(request.rrn) if is_unique else f"{request.stan:06d}"
    fields["42"] = request.merchant.ljust(15)
    fields["48"] = _encode_items(request)
    fields["49"] = _YEN
    if len(request.terminal) <= _TERMINAL_ID_MAX:
        fields["41"] = request.terminal.ljust(_TERMINAL_ID_MAX)
    elif is_unique:  # a truncated ID could be another terminal's
        digest = hashlib.sha256(request.terminal.encode()).digest()
        fields["41"] = base64.b32encode(digest).decode()[:_TERMINAL_ID_MAX]
    if request.card_token:
        fields["63"] = request.card_token
    if kind in _REVERSAL_REASONS:
        fields["39"] = _REVERSAL_REASONS[kind]
    if request.original_key:
        fields["90"] = _identify_original(request, table)
    if (dcc := request.dcc) is not None:
        fields["6"] = f"{dcc.card_amount_minor:012d}"
        fields["51"] = NUMBER_OF_CURRENCY.get(dcc.card_currency, "")
        if rate := _format_rate(dcc.rate):
            fields["10"] = rate


def _derive_stan(rrn: str) -> str:
    """Derive a field 11 from an RRN, so that every node and every repeat has the same one."""
    return f"{int(rrn, 16) % _STANS + 1:06d}"


def _identify_original(request: Request, table: FieldTable) -> str:
    """Build field 90: the payment's message type and its fields 11, 7, 32 and 33."""
    _, _, stan, original_type = request.original_key.split(".")
    if table.profile.unique_trace:
        stan = _derive_stan(request.original_rrn)
    has_time = request.original_stamp_ms and table.profile.original_time
    time = _format_time(request.original_stamp_ms // 1000) if has_time else "0" * 10
    institutions = (table.constants.get(name, "").zfill(11)[-11:] for name in ("32", "33"))
    return original_type + stan + time + "".join(institutions)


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


def decode_from_acquirer(
    message: bytes, table: FieldTable = DEFAULT_TABLE, sent: SentRequests | None = None
) -> Response | NetworkRequest:
    """Decode a message that a node has received. Raises `InvalidMessage`.

    With `sent`, a response gets the RRN of the request that it answers, whatever its field 37.
    """
    fields = table.unpack(message, skips_private=True)
    if fields["t"] in _NETWORK_RESPONSE_TYPES:
        return _answer_network_request(fields, table)
    if (request_type := _REQUEST_TYPES.get(fields["t"])) is None:
        raise InvalidMessage("its message type is not that of a response")
    _read(fields, "49", _YEN)
    code, amount = _read(fields, "39"), int(_read(fields, "4", "0"))
    if sent is None:
        rrn = _read(fields, "37")
    else:
        terminal = "" if request_type == MESSAGE_TYPE[Kind.ECHO] else _read_terminal(fields)
        rrn = sent.find_rrn(_read_trace(fields, request_type, terminal))
    return Response(request_type, rrn, code, amount, _read(fields, "38", "").strip())


def _read_terminal(fields: Fields) -> str:
    """Return the terminal that a response names in field 41 or in item TI, or else ""."""
    if "41" not in fields:
        with suppress(InvalidMessage):  # the host may have its own use for field 48
            return _decode_items(fields.get("48", "")).get("TI", "")
    return fields.get("41", "")


def _read_trace(fields: Fields, request_type: str, terminal: str) -> Trace:
    """Collect the fields by which a request and its response are matched."""
    get, rrn = fields.get, fields.get("37", "")
    return Trace(
        request_type,
        rrn if _PATTERNS["37"](rrn) else "",
        get("11", ""),
        terminal.rstrip(),
        get("7", ""),
        get("42", ""),
        get("4", ""),
        get("70") or get("3", ""),
    )


def _answer_network_request(fields: Fields, table: FieldTable) -> NetworkRequest:
    """Build the response to the acquirer's own network management message."""
    network, code = table.profile.network, _read(fields, "70")
    is_known = code in (network.sign_on, network.sign_off, network.echo, *network.acknowledged)
    response = _copy_identifiers(fields)
    response["t"] = _NETWORK_RESPONSE_TYPES[fields["t"]]
    response["39"] = _ACCEPTED if is_known else _NOT_SUPPORTED
    return NetworkRequest(table.pack(response), code == network.sign_off)


def _copy_identifiers(request_fields: Fields) -> Fields:
    """Return the fields of a request that its response repeats."""
    return {name: request_fields[name] for name in _REPEATED_FIELDS if name in request_fields}


def decode_request(fields: Fields, profile: HostProfile = DEFAULT_PROFILE) -> Request:
    """Build the request that an acquirer has received. Raises `InvalidMessage`.

    `stamp_ms` is 0 and `original_key` is empty, because a message has only parts of them.
    """
    kind = _read_kind(fields, profile)
    rrn, is_repeat = _read(fields, "37"), fields["t"].endswith("1")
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


def _read_kind(fields: Fields, profile: HostProfile) -> Kind:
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
        case "0800" | "0801" if _read(fields, "70") == profile.network.sign_on:
            return Kind.SIGN_ON
        case "0800" | "0801" if _read(fields, "70") == profile.network.echo:
            return Kind.ECHO
    raise InvalidMessage("it is no supported request")


def encode_response(
    response: Response, request_fields: Fields, table: FieldTable = DEFAULT_TABLE
) -> bytes:
    """Encode a response as a frame, with the identifying fields of its request."""
    fields = _copy_identifiers(request_fields)
    fields["t"] = _RESPONSE_TYPES[response.request_type]
    fields["39"] = response.code
    if response.rrn:
        fields["37"] = response.rrn
    if response.amount_minor:
        fields["4"] = f"{response.amount_minor:012d}"
    if response.approval_code:
        fields["38"] = response.approval_code.ljust(6)
    return table.pack(fields)


def encode_sign_off(now_ms: int, table: FieldTable = DEFAULT_TABLE) -> bytes:
    """Encode an acquirer's sign-off as a frame."""
    time, code = _format_time(now_ms // 1000), table.profile.network.sign_off
    return table.pack({"t": "0800", "7": time, "11": time[-6:], "70": code})
