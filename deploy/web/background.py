"""Runs a web server in a thread."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import uvicorn

from coordinator.runtime.addresses import join_address, split_address
from deploy.clusters import ClusterError


@contextmanager
def serve_in_thread(config: uvicorn.Config, address: str) -> Iterator[str]:
    """Serve at HOST:PORT (port 0: any), and yield the URL. Raises `ClusterError`."""
    if not config.loaded:
        config.load()
    server = uvicorn.Server(config)
    with _listen(address) as listener:
        # asyncio skips this for a socket from `create_server`, which delays responses by 40 ms.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        url = f"{'https' if config.ssl else 'http'}://{join_address(*listener.getsockname()[:2])}"
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        try:
            yield url
        finally:
            while thread.is_alive() and not server.started:  # else uvicorn skips its shutdown
                thread.join(0.01)
            server.should_exit = True
            thread.join()


def _listen(address: str) -> socket.socket:
    """Open a listening socket at `host:port`. Raises `ClusterError`."""
    try:
        host, port = split_address(address)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family)
    except (OSError, OverflowError, ValueError) as problem:
        raise ClusterError(f"cannot listen on {address}: {problem}") from problem
