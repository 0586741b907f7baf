"""Runs a real link against an acquirer made with an independent ISO 8583 library from npm."""

import asyncio
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.acquirers.messages import MESSAGE_TYPE, ONLINE_KINDS, Kind, Response
from tests import stock_tools
from tests.node.acquirers.sockets import LONGEST_SALE, SALE, TOKEN, request_of, run_link
from tests.ports import free_port
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak

LIBRARY = {"iso_8583": "2.6.7"}

# What the library must find, as docs/acquirer-protocol.md defines it.
COMMON_FIELDS = {"3": "000000", "7": "1123010405", "37": "00000001A001", "49": "392"}
USUAL_FIELDS = {
    "4": "000000001200",
    "11": "000042",
    "41": "T0001   ",
    "42": "M0001          ",
    "48": "TI05T0001BD0820261123SV06CREDITBR04VISA{original}",
    "63": TOKEN,
}
LONGEST_FIELDS = {
    "4": "999999999999",
    "6": "671234567890",
    "10": "70067123",
    "11": "999999",
    "42": "Merchant-567890",
    "48": "TI13Terminal-0123BD0820261123SV03DCCBR24"
    + "B_-b" * 6
    + "{original}RT160.00671234567891",
    "51": "840",
    "63": "t_-K" * 16,
}
KINDS = {
    Kind.AUTHORISE: ("0100", "0101", {}),
    Kind.SALE: ("0200", "0201", {}),
    Kind.CAPTURE: ("0220", "0221", {}),
    Kind.REFUND: ("0220", "0221", {"3": "200000"}),
    Kind.VOID: ("0420", "0421", {"39": "17"}),
    Kind.REVERSAL: ("0420", "0421", {"39": "68"}),
}


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """Install the library in a temporary directory, and yield the peer's script in it."""
    folder = tmp_path_factory.mktemp("iso8583")
    (folder / "package.json").write_text(json.dumps({"dependencies": LIBRARY}))
    # By default, the library's validator applies a sample profile that requires a card number.
    required = [{"processing_code": "000000", "required_fields": [0, 4, 11, 37, 49]}]
    (folder / "required-fields.json").write_text(json.dumps(required))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(stock_tools.nodejs()), prepend=os.pathsep)
        install = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"]
        subprocess.run(install, cwd=folder, check=True, timeout=LIMIT_S)
        yield shutil.copy(Path(__file__).with_name("iso8583_peer.js"), folder)


@pytest.fixture
def peer(installed):
    """Start the peer. Yield its address, and a function that returns its next decoded message."""
    port = free_port()
    with subprocess.Popen(["node", installed, str(port)], stdout=subprocess.PIPE) as process:

        async def read_fields():
            line = await asyncio.wait_for(asyncio.to_thread(process.stdout.readline), LIMIT_S)
            assert line, "the peer has exited"
            decoded = json.loads(line)
            assert decoded["isValid"], decoded
            return decoded["fields"]

        try:
            yield f"127.0.0.1:{port}", read_fields
        finally:
            process.kill()


def expected_fields(payment_fields, kind, is_repeat):
    """Return every field of a payment's message, or of an advice or reversal for it."""
    *types, own_fields = KINDS[kind]
    fields = COMMON_FIELDS | payment_fields | own_fields | {"0": types[is_repeat]}
    if kind in ONLINE_KINDS:
        return fields | {"48": fields["48"].format(original="")}
    return fields | {
        "37": "00000002B002",
        "48": fields["48"].format(original="OR1200000001A001"),
        "90": "0200" + fields["11"] + "0" * 32,
    }


async def test_independent_library_exchanges_every_kind_of_message_with_a_link(peer):
    address, read_fields = peer
    async with run_link(address) as link:
        assert (await read_fields()).items() >= {"0": "0800", "11": "000001", "70": "001"}.items()
        assert await read_fields() == {"0": "0810", "11": "000077", "39": "00", "70": "301"}
        assert await link.wait_until_up(LIMIT_S)

        echo = request_of(Kind.ECHO)
        assert await link.exchange(echo, LIMIT_S) == Response("0800", echo.rrn, "00")
        fields = {"0": "0800", "7": "1123010405", "11": "000007", "37": echo.rrn, "70": "301"}
        assert await read_fields() == fields

        for payment, fields in ((SALE, USUAL_FIELDS), (LONGEST_SALE, LONGEST_FIELDS)):
            for kind in KINDS:
                for is_repeat in (False, True):
                    request = request_of(kind, payment, is_repeat=is_repeat)
                    answer = asyncio.create_task(link.exchange(request, LIMIT_S))
                    assert await read_fields() == expected_fields(fields, kind, is_repeat)
                    code = "NPM123" if kind in ONLINE_KINDS else ""
                    assert await answer == Response(
                        MESSAGE_TYPE[kind], request.rrn, "00", payment.amount_minor, code
                    )

        declined = await link.exchange(replace(SALE, amount_minor=51), LIMIT_S)
        assert declined == Response("0200", SALE.rrn, "51", 51)
        assert not link.counts
    assert {*KINDS, Kind.SIGN_ON, Kind.ECHO} == set(Kind)
