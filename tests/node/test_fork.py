"""A node can start a worker while gRPC's threads are busy."""

import subprocess
import sys

from deploy.state import PROJECT
from tests.waiting import LIMIT_S

SPAWN_DURING_HANDSHAKE = """
import node.__main__
import asyncio, os, socket, sys, threading
from concurrent.futures import ThreadPoolExecutor
import grpc, uvloop
from coordinator.tls.identity import Role
from deploy.tls import authority

def fetch_certificate():
    in_handshake.set()
    threading.Event().wait()

in_handshake = threading.Event()
pair = authority.sign(authority.generate_ca("test"), "test", Role.NODE, "a1", hosts=(), days=1)
first = grpc.ssl_server_certificate_configuration([(pair.key_pem, pair.certificate_pem)])
server = grpc.server(ThreadPoolExecutor(1))
credentials = grpc.dynamic_ssl_server_credentials(first, fetch_certificate)
port = server.add_secure_port("127.0.0.1:0", credentials)
server.start()
client = socket.create_connection(("127.0.0.1", port))
in_handshake.wait()

async def spawn():
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", "")
    os._exit(await worker.wait())

uvloop.run(spawn())
"""


def test_worker_starts_while_a_handshake_waits_for_python():
    command = [sys.executable, "-c", SPAWN_DURING_HANDSHAKE]
    subprocess.run(command, cwd=PROJECT, check=True, timeout=LIMIT_S)
