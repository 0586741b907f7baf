"""Prints the frames that an acquirer gets for a fixed series of payments, in hexadecimal.

It uses only what e60fadf already had, so that each release's own code can write its frames.txt.
"""

import asyncio

from node.acquirers import iso8583
from node.acquirers.messages import Kind, Request
from node.ledger.commands import Service, Type, newest_format
from node.settings import Acquirer
from tests.node.acquirers.front_harness import Centre, in_virtual_time
from tests.node.ledger.harness import START_MS, approved, declined

FOLLOW_UPS = (
    (Service.CREDIT, Type.AUTHORISE, Type.CAPTURE, "T1"),
    (Service.CREDIT, Type.SALE, Type.VOID, "T1"),
    (Service.CREDIT, Type.SALE, Type.REVERSAL, "LONG-TERMINAL"),
    (Service.DCC, Type.SALE, Type.REFUND, "T1"),
)


@in_virtual_time
async def trade(centre, log_formats):
    """Make each kind of message under each log format. Some follow a payment of the one before."""
    node, ledger = await centre.start_node(), centre.ledger

    async def settle(service, kind, *replies, **fields):
        script = iter(replies)
        centre.cards.script = lambda request: next(script, ("00", 0.1))
        ledger.now_ms += 61_000
        receipt = await node.submit(ledger.command(service, kind, **fields))
        await asyncio.sleep(40)
        return receipt

    sales = []
    for ledger.log_format in log_formats:
        for service, first, second, terminal in FOLLOW_UPS:
            payment = approved(await settle(service, first, terminal=terminal))
            approved(await settle(service, second, None, of=payment.key, terminal=terminal))
        sales.append(approved(await settle(Service.CREDIT, Type.SALE)))
        approved(await settle(Service.CREDIT, Type.REFUND, amount=300, of=sales[0].key))
        declined(await settle(Service.CREDIT, Type.SALE, None), "68")
        declined(await settle(Service.CREDIT, Type.SALE, ("00", 3), ("25", 0.1)), "68")


def list_requests(log_formats):
    centre = Centre()
    centre.settings = [Acquirer("cards", "127.0.0.1:1", ("CREDIT", "DCC"), timeout_ms=2000)]
    trade(centre, log_formats)
    network = [Request(kind, "000000000001", START_MS) for kind in (Kind.SIGN_ON, Kind.ECHO)]
    return network + centre.cards.received


if __name__ == "__main__":
    for request in list_requests([newest_format()] * 2):
        print(iso8583.encode_request(request).hex())
