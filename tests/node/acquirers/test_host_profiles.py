"""Hosts that differ from the default profile: other encodings, and other ways to respond."""

import asyncio
import random
import re
import tomllib
from contextlib import suppress
from itertools import pairwise

import pytest
from msgspec.structs import asdict, replace

from deploy.inputs import schema
from deploy.state import PROJECT
from node.acquirers import iso8583
from node.acquirers.field_table import FieldTable
from node.acquirers.framing import FrameReader, FramingLost, add_length_prefix
from node.acquirers.matching import SentRequests
from node.acquirers.messages import MESSAGE_TYPE, InvalidMessage, Kind, Response
from node.host_profile import (
    Encoding,
    FieldFormat,
    Framing,
    HostProfile,
    Network,
    profile_errors,
)
from tests.node.acquirers.other_host import TOPOLOGY_KEYS, OtherHost
from tests.node.acquirers.sockets import LONGEST_SALE, SALE, request_of, run_link
from tests.node.acquirers.test_connection import APPROVAL, approval_frame, run_acquirer, start_sale
from tests.node.acquirers.test_iso8583 import damage, fields_of
from tests.waiting import LIMIT_S, until_async

UNIQUE = FieldTable(HostProfile(unique_trace=True))
OWN_RRN = "636015000001"


def random_framing(chance):
    encoding = chance.choice(("binary", "little-endian", "ascii", "bcd"))
    header, trailer = (chance.randbytes(chance.choice((0, 1, 5))).hex() for _ in range(2))
    size = chance.randint(4 if encoding == "ascii" else 2, 8)
    return Framing(size, encoding, chance.random() < 0.5, header, trailer)


def random_profile(chance):
    """Return a valid profile. Its field formats are those random ones that validation accepts."""
    encodings = (("binary", "hex"), ("ascii", "ebcdic"), ("text", "bcd"))
    profile = HostProfile(
        framing=random_framing(chance),
        encoding=Encoding(*map(chance.choice, encodings)),
        network=Network(chance.choice(("001", "801")), echo=chance.choice(("301", "831"))),
        unique_trace=chance.random() < 0.5,
        local_time=chance.random() < 0.5,
    )
    for _ in range(60):
        field = FieldFormat(
            chance.randint(2, 128),
            *chance.choice(((chance.choice((2, 3, 6, 12)), 0), (0, chance.randint(1, 6)))),
            chance.choice(("standard", "text", "bcd", "binary")),
            chance.choice(("", "12", "123", "AB", "123456789012")),
        )
        extended = replace(profile, fields=(*profile.fields, field))
        if not any(profile_errors(extended, "bank")):
            profile = extended
    return profile


def unframe(frame, table):
    reader = FrameReader(table.profile.framing)
    reader.feed(frame)
    return reader.read_message()


@pytest.mark.parametrize(
    ("framing", "frame"),
    [
        (Framing(4, "ascii"), b"0012" + b"x" * 12),
        (Framing(2, "bcd", header="6000"), b"\x00\x14\x60\x00" + b"x" * 12),
        (Framing(2, "little-endian", trailer="03"), b"\x0d\x00" + b"x" * 12 + b"\x03"),
        (Framing(4, length_includes_itself=True), b"\0\0\0\x10" + b"x" * 12),
    ],
)
def test_frame_has_the_configured_prefix_header_and_trailer(framing, frame):
    assert add_length_prefix(b"x" * 12, framing) == frame


def read_all(framing, pieces):
    reader, found = FrameReader(framing), []
    with suppress(FramingLost):
        for piece in pieces:
            reader.feed(piece)
            while True:
                try:
                    if (message := reader.read_message()) is None:
                        break
                except InvalidMessage:
                    message = "invalid"
                found.append(message)
        return found
    return [*found, "lost"]


@pytest.mark.parametrize("seed", range(4))
def test_any_framing_returns_the_same_messages_however_the_stream_is_cut(seed):
    chance = random.Random(seed)
    for _ in range(25):
        framing = random_framing(chance)
        messages = [chance.randbytes(chance.choice((0, 1, 99, 300, 9000))) for _ in range(8)]
        stream = b"".join(add_length_prefix(each, framing) for each in messages)
        expected = [each if len(each) < 9000 else "invalid" for each in messages]
        assert read_all(framing, [stream]) == expected
        for data in (stream, damage(stream or b"x", chance)):
            cuts = sorted(chance.randint(0, len(data)) for _ in range(40))
            pieces = [data[start:end] for start, end in zip([0, *cuts], [*cuts, None], strict=True)]
            assert read_all(framing, pieces) == read_all(framing, [data])


def test_length_that_is_no_number_ends_the_stream():
    assert read_all(Framing(4, "ascii"), [b"0001x", b"-001x"]) == [b"x", "lost"]


def test_ebcdic_and_bcd_echo_is_encoded_as_the_expected_bytes():
    table = FieldTable(HostProfile(encoding=Encoding(text="ebcdic", numbers="bcd")))
    assert iso8583.encode_request(request_of(Kind.ECHO), table) == bytes.fromhex(
        "0028 0800 8220000008000000 0400000000000000 1123010405 000007F0F0F0F0F0F1F0F0F0F0F0F7 0301"
    )


@pytest.mark.parametrize("seed", range(4))
def test_every_valid_profile_carries_every_request_and_survives_damaged_responses(seed):
    chance = random.Random(seed)
    for _ in range(8):
        table = FieldTable(profile := random_profile(chance))
        for kind in Kind:
            request = request_of(kind, chance.choice((SALE, LONGEST_SALE)))
            sent = SentRequests(1, has_unique_stans=profile.unique_trace)
            fields = table.unpack(unframe(iso8583.encode_request(request, table, sent), table))
            decoded = replace(iso8583.decode_request(fields, profile), stan=request.stan)
            assert decoded == replace(request, stamp_ms=0, original_key="")
            response = Response(MESSAGE_TYPE[kind], request.rrn, "00", request.amount_minor)
            rrn = OWN_RRN if "41" in fields or "70" in fields else request.rrn
            own = iso8583.encode_response(replace(response, rrn=rrn), fields, table)
            assert iso8583.decode_from_acquirer(unframe(own, table), table, sent) == response
            for _ in range(5):
                with suppress(InvalidMessage):
                    iso8583.decode_from_acquirer(damage(unframe(own, table), chance), table, sent)


@pytest.mark.parametrize(
    ("profile", "stamp_ms", "time"),
    [
        (HostProfile(), SALE.stamp_ms - 61_000, "1123010304"),
        (HostProfile(), 0, "0" * 10),
        (HostProfile(original_time=False), SALE.stamp_ms, "0" * 10),
    ],
)
def test_field_90_has_the_payments_time_if_it_is_known_and_wanted(profile, stamp_ms, time):
    frame = iso8583.encode_request(
        request_of(Kind.VOID, original_stamp_ms=stamp_ms), FieldTable(profile)
    )
    assert iso8583.unpack(frame[2:])["90"] == f"0200000042{time}{'0' * 22}"


def test_unique_stans_differ_within_1700_entries_of_full_batches():
    firsts = sorted(int(iso8583._derive_stan(f"{0xABC + each:09X}000")) for each in range(1700))
    assert min(after - before for before, after in pairwise([*firsts, firsts[0] + 999_999])) >= 256
    assert [iso8583._derive_stan(f"{each:012X}") for each in (999_998, 999_999)] == [
        "999999",
        "000001",
    ]


def respond(requests, request, changes, table=iso8583.DEFAULT_TABLE):
    """Send `requests`, and decode an approval that repeats `request`'s fields with `changes`."""
    sent = SentRequests(100, has_unique_stans=table.profile.unique_trace)
    for each in requests:
        iso8583.encode_request(each, table, sent)
    fields = table.unpack(iso8583.encode_request(request, table)[2:])
    fields |= {"t": f"{int(fields['t']) + 10:04d}", "39": "00"} | changes
    frame = table.pack({name: value for name, value in fields.items() if value is not None})
    return iso8583.decode_from_acquirer(frame[2:], table, sent)


@pytest.mark.parametrize("rrn", [OWN_RRN, None, " " * 12])
@pytest.mark.parametrize("sent", [SALE, LONGEST_SALE, request_of(Kind.ECHO)], ids=repr)
def test_response_without_kessais_rrn_is_matched_by_its_other_fields(sent, rrn):
    neighbour = replace(sent, rrn="00000001A002", terminal="T0002")
    assert respond([sent, neighbour], sent, {"37": rrn}).rrn == sent.rrn


@pytest.mark.parametrize(
    "changes",
    [
        {"11": "000043"},
        {"11": None},
        {"41": "T0002   "},
        {"41": None, "48": None},
        {"42": "M0002".ljust(15)},
        {"4": "000000001201"},
        {"7": "1122010405"},
        {"t": "0110"},
    ],
)
def test_response_with_another_rrn_is_not_matched_if_a_field_disagrees(changes):
    assert respond([SALE], SALE, {"37": OWN_RRN} | changes).rrn == OWN_RRN


def test_response_with_kessais_rrn_needs_no_other_field_to_agree():
    changes = {"7": "0101000000", "11": "999999", "41": "HOST0001", "42": None}
    assert respond([SALE], SALE, changes).rrn == SALE.rrn


@pytest.mark.parametrize("table", [iso8583.DEFAULT_TABLE, UNIQUE], ids=["default", "unique"])
def test_response_never_goes_to_another_payment_even_if_the_hosts_rrn_is_one_of_kessais(table):
    chance, matched = random.Random(1), 0
    for _ in range(300):
        sales = [
            replace(
                SALE,
                rrn=f"{number:012d}",
                terminal=chance.choice(("T1", "4912345678901", "4912345678902")),
                stan=chance.choice((1, 2, 3)),
                stamp_ms=SALE.stamp_ms + chance.choice((0, 86_400_000)),
            )
            for number in range(4)
        ]
        answered = chance.choice(sales)
        twins = [each for each in sales if replace(each, rrn=answered.rrn) == answered]
        # A host whose RRN equals that of a payment with the same trace is indistinguishable.
        others = [each.rrn for each in sales if each not in twins]
        changes = {"37": chance.choice((None, OWN_RRN, *others))}
        with suppress(InvalidMessage):
            assert respond(sales, answered, changes, table).rrn == answered.rrn
            matched += 1
    assert matched > 80


def test_oldest_request_is_forgotten_beyond_the_capacity():
    sent = SentRequests(2, has_unique_stans=False)
    for number in (1, 2, 2, 3):
        iso8583.encode_request(replace(SALE, rrn=f"{number:012d}", stan=number), sent=sent)
    assert [stan for _, stan, _ in sent._by_key] == ["000002", "000003"]


def test_private_field_in_an_unknown_format_does_not_void_an_approval():
    host = FieldTable(HostProfile(fields=(FieldFormat(127, prefix=6),)))
    fields = iso8583.unpack(approval_frame()[2:])
    message = host.pack(fields | {"127": "routing data"})[2:]
    assert iso8583.decode_from_acquirer(message) == APPROVAL


def test_wrong_format_before_the_response_code_is_not_skipped():
    host = FieldTable(HostProfile(fields=(FieldFormat(38, length=8),)))
    decline = {"t": "0210", "4": "0" * 12, "37": SALE.rrn, "38": "12345600", "39": "05"}
    with pytest.raises(InvalidMessage, match="malformed"):
        iso8583.decode_from_acquirer(host.pack(decline)[2:])


async def test_acknowledgement_needs_no_amount_and_keep_alives_are_not_counted():
    async with run_acquirer() as acquirer, run_link(acquirer.address) as link:
        assert await link.wait_until_up(LIMIT_S)
        for kind, response_type in ((Kind.CAPTURE, "0230"), (Kind.REVERSAL, "0430")):
            answer = asyncio.create_task(link.exchange(request_of(kind), LIMIT_S))
            rrn = (await acquirer.received.get())["37"]
            acquirer.send(b"\0\0" * 4 + iso8583.pack({"t": response_type, "37": rrn, "39": "00"}))
            assert (await answer).code == "00"
        assert not link.counts


async def test_approval_after_a_sign_off_is_read_from_the_same_connection():
    async with run_acquirer() as acquirer, run_link(acquirer.address) as link:
        sale = await start_sale(link, acquirer)
        acquirer.send(iso8583.pack({"t": "0820", "11": "000001", "70": "002"}))
        assert (await acquirer.received.get()).items() >= {"t": "0830", "39": "00"}.items()
        await until_async(lambda: link.problem)
        acquirer.writers[0].write(approval_frame())
        assert await sale == APPROVAL
        assert await link.wait_until_up(LIMIT_S)


async def test_link_with_the_wrong_framing_names_the_setting():
    async def serve(reader, writer):
        writer.write(approval_frame())
        await reader.read()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with run_link(address, framing=Framing(4, "ascii")) as link:
            await until_async(lambda: "check `framing`" in link.problem)


async def test_independent_host_with_another_profile_works_by_settings_alone():
    profile = schema.convert(tomllib.loads(TOPOLOGY_KEYS), HostProfile)
    host = OtherHost()
    sales = [replace(LONGEST_SALE, rrn=f"00000001A00{n}", dcc=None, amount_minor=900) for n in "12"]
    follow_ups = [
        request_of(kind, sale, amount_minor=amount, original_stamp_ms=sale.stamp_ms)
        for kind, sale, amount in zip((Kind.REFUND, Kind.VOID), sales, (200, 900), strict=True)
    ]
    async with await asyncio.start_server(host.serve, "127.0.0.1") as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with run_link(address, **asdict(profile)) as link:
            assert await link.wait_until_up(LIMIT_S)
            for requests in (sales, follow_ups):
                responses = await asyncio.gather(*(link.exchange(r, LIMIT_S) for r in requests))
                assert [(r.rrn, r.code) for r in responses] == [(r.rrn, "00") for r in requests]
            assert (list(host.charges.values()), link.counts) == ([700, 0], {})


def build_sample_frames():
    """Return the frames that docs/acquirer-protocol.md shows, by their captions."""
    sale = replace(SALE, card_token="tok-demo-0001")
    sign_on = replace(request_of(Kind.SIGN_ON), rrn="000000000001")
    reversal = replace(
        request_of(Kind.REVERSAL, sale),
        rrn=sale.rrn,
        stamp_ms=sale.stamp_ms + 5000,
        original_stamp_ms=sale.stamp_ms,
    )
    frames = {}
    for name, request in (("sign-on", sign_on), ("sale", sale), ("reversal", reversal)):
        code = "123456" if request is sale else ""
        response = Response(MESSAGE_TYPE[request.kind], request.rrn, "00", 0, code)
        frames[name] = iso8583.encode_request(request)
        frames[f"{name} response"] = iso8583.encode_response(response, fields_of(request))
    return frames


def test_sample_frames_in_the_manual_are_what_the_codec_writes():
    page = (PROJECT / "docs/acquirer-protocol.md").read_text()
    shown = {}
    for caption, lines in re.findall(r"^# ([a-z -]+)\n((?:[<\"].*\n)+)", page, re.MULTILINE):
        parts = re.findall(r'<([0-9A-F ]+)>|"([^"]*)"', lines)
        shown[caption] = b"".join(bytes.fromhex(digits) + text.encode() for digits, text in parts)
    assert shown == build_sample_frames()
