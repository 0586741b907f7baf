"""Both channel pools behind one interface, and a link that holds new connections."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress

from coordinator.runtime.addresses import split_address
from kessai_client.discovery import LIST_NODES, new_call
from kessai_client.endpoints import Directory
from kessai_client.retry import RetryPolicy
from kessai_client.transport import AsyncChannelPool, run_call, run_call_async
from tests.waiting import LIMIT_S

LIMIT_MS = 1000 * LIMIT_S
NEVER_TIMES_OUT = RetryPolicy(LIMIT_MS, LIMIT_MS, backoff_cap_ms=10).with_hedging(False)


class Caller:
    """Makes calls through a blocking or an asyncio pool, without blocking the event loop."""

    def __init__(self, pool):
        self.pool = pool
        self.is_async = isinstance(pool, AsyncChannelPool)

    async def call(self, *addresses, request=LIST_NODES, policy=NEVER_TIMES_OUT, sites=None):
        """Retry a request until it has a result, and return the call."""
        call = new_call(request, Directory(addresses, sites or {}).selector(), policy)
        if self.is_async:
            await run_call_async(call, self.pool, LIMIT_MS)
        else:
            await asyncio.to_thread(run_call, call, self.pool)
        return call

    async def attempt(self, address, request=LIST_NODES):
        """Make one attempt, and return its result."""
        call = new_call(request, Directory((address,)).selector(), NEVER_TIMES_OUT)
        if self.is_async:
            return await self.pool.send(call, call.begin(), LIMIT_MS)
        return await asyncio.to_thread(self.pool.send, call, call.begin(), LIMIT_MS)

    async def close(self):
        if self.is_async:
            await self.pool.close()
        else:
            self.pool.close()


class HeldLink:
    """Accepts connections, and forwards them to `target` once `released` is set."""

    def __init__(self, target):
        self.target = target
        self.address = ""
        self.released = asyncio.Event()
        self.connections = []
        self.closed_by_client = 0
        self.hangs_up = False

    async def forward(self, reader, writer):
        self.connections.append(writer)
        with closing(writer), suppress(ConnectionError):
            if self.hangs_up:
                return
            held = await self._hold(reader)
            if held is None:
                self.closed_by_client += 1
                return
            back_reader, back_writer = await asyncio.open_connection(*split_address(self.target))
            back_writer.write(held)
            await asyncio.gather(_pump(reader, back_writer), _pump(back_reader, writer))

    async def _hold(self, reader):
        """Return what the client sends until the release, or None if it hangs up first."""
        held = b""
        while not self.released.is_set():
            with suppress(TimeoutError):
                data = await asyncio.wait_for(reader.read(65536), 0.005)
                if not data:
                    return None
                held += data
        return held


async def _pump(source, target):
    with closing(target), suppress(ConnectionError):
        while data := await source.read(65536):
            target.write(data)


@asynccontextmanager
async def held_link(target):
    link = HeldLink(target)
    server = await asyncio.start_server(link.forward, "127.0.0.1", 0)
    link.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield link
    finally:
        server.close()
        link.released.set()
        for writer in link.connections:
            writer.close()
