"""The clients that `kessai bench system` compares, and a server that does nothing.

Each HTTP client posts the same JSON over a kept connection, and checks the status.
"""

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, cast

import uvloop

_SYSTEM: Final = """\
import asyncio, http.client, json, os
from kessai import Outcome, System

ADDRESS = os.environ["BENCH_ADDRESS"]

class Client(System):
    on_unknown = "retry"
"""

EMPTY: Final = f"""{_SYSTEM}
    def pay(self, payment):
        return Outcome.APPROVED
"""

SLOW_S: Final = 1.0
SLOW: Final = f"""{_SYSTEM}
    async def pay(self, payment):
        await asyncio.sleep({SLOW_S})
        return Outcome.APPROVED
"""

HTTP_CLIENT: Final = f"""{_SYSTEM}
    def __init__(self):
        self.http = http.client.HTTPConnection(ADDRESS, timeout=2)

    def pay(self, payment):
        body = json.dumps(dict(id=payment.id, amount=payment.amount)).encode()
        self.http.request("POST", "/", body, {{"Content-Type": "application/json"}})
        response = self.http.getresponse()
        response.read()
        return Outcome.APPROVED if response.status == 200 else Outcome.UNKNOWN
"""

AIOHTTP: Final = f"""import aiohttp
{_SYSTEM}
    def __init__(self):
        self.http = aiohttp.ClientSession("http://" + ADDRESS)

    async def pay(self, payment):
        async with self.http.post("/", json=dict(id=payment.id, amount=payment.amount)) as response:
            await response.read()
        return Outcome.APPROVED if response.status == 200 else Outcome.UNKNOWN

    async def close(self):
        await self.http.close()
"""

LOCUST: Final = """\
import itertools, os
from locust import FastHttpUser, task

NUMBERS = itertools.count()

class Client(FastHttpUser):
    host = "http://" + os.environ["BENCH_ADDRESS"]

    @task
    def pay(self):
        self.client.post("/", json=dict(id=f"{next(NUMBERS):012}", amount=1234))
"""

K6: Final = """\
import http from "k6/http";

export default function () {
  const body = JSON.stringify({ id: String(__ITER).padStart(12, "0"), amount: 1234 });
  const headers = { "Content-Type": "application/json" };
  http.post(`http://${__ENV.BENCH_ADDRESS}/`, body, { headers });
}
"""

_RESPONSE: Final = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@dataclass(slots=True)
class Server:
    """Where the server listens, and how many requests it has answered."""

    address: str
    answered: int = 0


class _Responder(asyncio.Protocol):
    def __init__(self, server: Server) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = cast(asyncio.Transport, transport).write

    def data_received(self, data: bytes) -> None:
        # Parsing would take CPU time from the clients, each of whose requests ends with its JSON.
        if data.endswith(b"}"):
            self._server.answered += 1
            self._write(_RESPONSE)


@contextmanager
def serving() -> Iterator[Server]:
    """Run the server on loopback, in a thread."""
    port = socket.create_server(("127.0.0.1", 0))
    server, loop = Server(f"127.0.0.1:{port.getsockname()[1]}"), uvloop.new_event_loop()
    listener = loop.run_until_complete(loop.create_server(lambda: _Responder(server), sock=port))
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield server
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        listener.close()
        loop.close()
