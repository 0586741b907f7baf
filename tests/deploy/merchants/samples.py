"""The shipped example, parsed, and a receiver that misbehaves."""

import asyncio

from starlette.responses import Response

from deploy.merchants import EXAMPLE, registry_file
from deploy.operations import service_windows
from loadtest.drills.steps.renewal.receiver import LocalReceiver

EXAMPLE_REGISTRY = registry_file.read(EXAMPLE / "merchants.csv")
SCHEDULE = service_windows.read(EXAMPLE / "windows.toml", 1)
FIRST, SECOND = SCHEDULE.windows
HOUR_MS = 3_600_000


class FaultyReceiver(LocalReceiver):
    """Addresses with "dead" hang, "gone" is rejected, and "flaky" fails after its first copy."""

    async def handle_RCPT(self, server, session, envelope, address, options):
        if "dead" in address:
            await asyncio.Future()
        if "gone" in address:
            return "550 no such\x1b user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        status = await super().handle_DATA(server, session, envelope)
        return "451 try again" if self._fails(envelope.rcpt_tos[0]) else status

    async def handle_webhook(self, request):
        address = request.query_params.get("to", str(request.url))
        if "dead" in address:
            while (await request.receive())["type"] != "http.disconnect":
                pass
            return Response(status_code=504)
        response = await super().handle_webhook(request)
        return Response(status_code=500) if self._fails(address) else response

    def _fails(self, address):
        return "flaky" in address and sum(each.address == address for each in self.received) == 1
