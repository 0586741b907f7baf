"""A cluster and a host with another framing and hexadecimal bitmaps agree, by settings alone."""

import asyncio
import json
from contextlib import closing

import pytest

from tests.deploy.runbooks import Checkout, prevent_unplanned_failovers
from tests.node.acquirers.other_host import LOST_AMOUNT, TOPOLOGY_KEYS, OtherHost
from tests.waiting import until_async

pytestmark = pytest.mark.soak


async def test_host_with_another_profile_gets_sales_refunds_voids_and_reversals(tmp_path):
    host = OtherHost()

    async def pay(terminal, options, status=0):
        command = f"./kessai pay --json --service credit --terminal {terminal} {options}"
        printed = await asyncio.to_thread(checkout.shell, f"set +x; {command}", status=status)
        return json.loads(printed.partition("\n")[2])

    with closing(Checkout(tmp_path)) as checkout:
        prevent_unplanned_failovers(tmp_path)
        text = (tmp_path / "deploy/topologies/one-site-3node.toml").read_text()
        table = f'name = "cards"\naddress = "{checkout.host}:7901"\nservices = ["credit"]'
        times = "timeout_ms = 3000\nreverse_again_ms = 100"
        (tmp_path / "mine.toml").write_text(
            f"{text}\n[[acquirers]]\n{table}\n{times}{TOPOLOGY_KEYS}"
        )
        async with await asyncio.start_server(host.serve, checkout.host, 7901):
            await asyncio.to_thread(checkout.shell, "./kessai up -t mine.toml")
            refunded = await pay("4912345678901", "--amount 5000")
            voided = await pay("4912345678902", "--amount 3000")
            await pay("4912345678901", f"--amount 1200 --type refund --original {refunded['key']}")
            await pay("4912345678902", f"--amount 3000 --type void --original {voided['key']}")
            await pay("T1", f"--amount {LOST_AMOUNT}", status=1)
            await until_async(lambda: list(host.charges.values()) == [3800, 0, 0])
            assert all(len(set(column)) == 3 for column in zip(*host.traces, strict=True))
            await asyncio.to_thread(checkout.shell, "./kessai down")
