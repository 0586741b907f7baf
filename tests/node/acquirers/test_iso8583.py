"""The ISO 8583 codec: field contents, round trips, and damaged messages."""

import random
import re
import string

import pytest
from msgspec.structs import replace

from kessai_wire.validation import EXPONENT
from kessai_wire.values import Dcc
from node.acquirers import iso8583
from node.acquirers.currencies import CURRENCY_OF_NUMBER, NUMBER_OF_CURRENCY
from node.acquirers.messages import MESSAGE_TYPE, InvalidMessage, Kind, Response
from tests.node.acquirers.sockets import LONGEST_SALE, SALE, TOKEN, request_of

APPROVAL = {"t": "0210", "4": "000000001200", "37": SALE.rrn, "38": "A1B2C3", "39": "00"}


def fields_of(request):
    """Encode a request, and return the fields of the message."""
    return iso8583.unpack(iso8583.encode_request(request)[2:])


def decode_approval(changes):
    """Decode an approval with some fields replaced, or removed if their value is None."""
    fields = {name: value for name, value in (APPROVAL | changes).items() if value is not None}
    return iso8583.decode_from_acquirer(iso8583.pack(fields)[2:])


def assert_round_trip(request):
    """Assert that an acquirer decodes a request, and that a node decodes the response to it."""
    fields = fields_of(request)
    assert not {"2", "35", "45"} & fields.keys()
    assert iso8583.decode_request(fields) == replace(request, stamp_ms=0, original_key="")
    response = Response(MESSAGE_TYPE[request.kind], request.rrn, "00", request.amount_minor, "A1")
    assert iso8583.decode_from_acquirer(iso8583.encode_response(response, fields)[2:]) == response


def test_sale_is_encoded_as_the_expected_bytes():
    assert iso8583.encode_request(SALE) == (
        b"\x00\x96" b"0200" b"\x32\x20\x00\x00\x08\xc1\x80\x02"
        b"000000" b"000000001200" b"1123010405" b"000042" b"00000001A001"
        b"T0001   " b"M0001          " b"039TI05T0001BD0820261123SV06CREDITBR04VISA" b"392"
        b"021tok_Secret-Card-Token"
    )  # fmt: skip


@pytest.mark.parametrize("is_repeat", [False, True])
@pytest.mark.parametrize("kind", Kind)
@pytest.mark.parametrize("payment", [SALE, LONGEST_SALE], ids=["usual", "longest"])
def test_every_kind_of_request_survives_a_round_trip(payment, kind, is_repeat):
    request = request_of(kind, payment, is_repeat=is_repeat)
    assert int(fields_of(request)["t"]) == int(MESSAGE_TYPE[kind]) + is_repeat
    assert_round_trip(request)


def test_random_valid_requests_survive_a_round_trip():
    chance = random.Random(1)

    def draw(shortest, longest, more="-"):
        alphabet = string.ascii_letters + string.digits + more
        return "".join(chance.choices(alphabet, k=chance.randint(shortest, longest)))

    for _ in range(300):
        rate = str(chance.randint(1, 10 ** chance.randint(1, 14)))
        if point := chance.randrange(len(rate)):
            rate = f"{rate[:point]}.{rate[point:]}"
        payment = replace(
            SALE,
            merchant=draw(1, 15),
            terminal=draw(1, 13),
            brand=draw(0, 24, "-_"),
            card_token=draw(4, 64, "-_"),
            amount_minor=chance.randrange(1, 10**12),
            dcc=Dcc(chance.randrange(10**12), chance.choice(sorted(EXPONENT)), rate),
        )
        assert_round_trip(request_of(chance.choice(list(Kind)), payment))


def test_every_currency_of_the_api_has_a_number_of_its_own():
    assert NUMBER_OF_CURRENCY.keys() == EXPONENT.keys() == set(CURRENCY_OF_NUMBER.values())


@pytest.mark.parametrize(
    ("rate", "field"),
    [("0.00671235001", "70067124"), ("9.5", "69500000"), ("0.00000001", None), ("10000000", None)],
)
def test_conversion_rate_is_rounded_or_left_out_of_field_10(rate, field):
    assert fields_of(replace(SALE, dcc=Dcc(1, "USD", rate))).get("10") == field


def test_response_is_decoded_despite_fields_that_are_not_used():
    unused = {
        "2": "4111111111111111",
        "44": "承認".encode("shift_jis").decode("latin-1"),
        "48": "anything",
        "54": "9" * 300,
        "55": "\x9f\x26\x00\xff",
        "64": "00FF" * 4,
        "100": "123456",
        "128": "80FF" * 4,
    }
    assert decode_approval(unused) == Response("0200", SALE.rrn, "00", 1200, "A1B2C3")


def test_decline_needs_no_amount_and_may_have_a_blank_approval_code():
    decline = {"t": "0111", "4": None, "38": " " * 6, "39": "N7"}
    assert decode_approval(decline) == Response("0100", SALE.rrn, "N7")


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("4", "-00000001200"),
        ("4", "0000000_1200"),
        ("4", "00000000120\xb2"),
        ("37", None),
        ("37", "00000001A00\n"),
        ("38", "=1+2*3"),
        ("38", "12 456"),
        ("38", "12345\x00"),
        ("39", None),
        ("39", "0 "),
        ("49", "840"),
    ],
)
def test_response_is_invalid_with_a_bad_or_missing_field(field, value):
    with pytest.raises(InvalidMessage, match=f"^field {field} is (missing|invalid)$"):
        decode_approval({field: value})


@pytest.mark.parametrize("message_type", ["0200", "0410", "1210", "\x1b[2J"])
def test_message_of_another_type_is_invalid(message_type):
    with pytest.raises(InvalidMessage, match="message type"):
        decode_approval({"t": message_type})


def test_encoding_error_holds_no_card_data():
    with pytest.raises(InvalidMessage, match="field 42") as caught:
        iso8583.encode_request(replace(SALE, merchant="M" * 16))
    assert TOKEN not in repr(caught.value)
    assert caught.value.__context__ is None


def damage(message, chance):
    """Return a message with a few bytes replaced, inserted or removed."""
    damaged = bytearray(message)
    for _ in range(chance.randint(1, 3)):
        start = chance.randrange(chance.choice((20, len(message))))
        new = chance.choice((chance.randbytes(1), b"", b"-", b"9", b"\xff" * 9))
        damaged[start : start + chance.choice((0, len(new), len(new), 999))] = new
    return bytes(damaged)


@pytest.mark.parametrize("seed", range(4))
def test_damaged_messages_raise_only_errors_without_their_content(seed):
    chance, problems = random.Random(seed), set()
    requests = [iso8583.encode_request(request_of(kind, LONGEST_SALE))[2:] for kind in Kind]
    response = iso8583.pack(APPROVAL | {"63": TOKEN, "100": "1"})[2:]
    decoders = (
        lambda: iso8583.decode_request(iso8583.unpack(damage(chance.choice(requests), chance))),
        lambda: iso8583.decode_from_acquirer(damage(response, chance)),
        lambda: iso8583.decode_from_acquirer(damage(requests[-1], chance)),
    )
    for decode in decoders * 500:
        try:
            decoded = decode()
        except InvalidMessage as problem:
            problems.add((str(problem), problem.__context__))
            continue
        if isinstance(decoded, Response):
            assert re.fullmatch(
                r"[0-9A-Za-z]{14,20}", decoded.rrn + decoded.code + decoded.approval_code
            )
    assert len(problems) > 10
    for text, context in problems:
        assert context is None
        assert re.fullmatch(r"(item [A-Z]{2} of |field \d{1,3}|[a-z ])+", text)
