"""The HTTP server behind every metrics port."""

import socket
from socketserver import TCPServer, ThreadingMixIn
from threading import Thread
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer
from wsgiref.types import WSGIApplication

from coordinator.runtime.addresses import split_address


class _QuietHandler(WSGIRequestHandler):
    """An HTTP request handler without an access log."""

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log, which health checks would flood."""


class WsgiServer(ThreadingMixIn, WSGIServer):
    """Serves each connection in a daemon thread, and never asks DNS for its own name."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, address: str) -> None:
        """Listen at `host:port` (port 0: any). Raises `OSError` or `ValueError`."""
        host, port = split_address(address)
        self.address_family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        super().__init__((host, port), _QuietHandler)

    def server_bind(self) -> None:
        """Bind the socket. The base class would also look up the address's name.

        Nothing uses that name, and a name server that does not answer delays it by 10 s or more.
        """
        TCPServer.server_bind(self)
        self.server_name, self.server_port = self.socket.getsockname()[:2]
        self.setup_environ()

    def start(self, application: WSGIApplication) -> None:
        """Serve `application` in the background, until `shutdown`."""
        self.set_app(application)
        Thread(target=self.serve_forever, name="http", daemon=True).start()
