"""Finds certificate and network mistakes before a load test; gRPC reports only UNAVAILABLE."""

import socket
import ssl
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

lazy from coordinator.tls.connections import CERTIFICATE
lazy from coordinator.tls.names import CLUSTER_CA

_TIMEOUT_S: Final = 1.0
_ADVICE: Final = (
    "set KESSAI_TLS to the directory of a gateway certificate, which `kessai up` prints"
)


def certificate_problem(folder: str, endpoints: Iterable[str]) -> str:
    """Return why the client certificate in `folder` is unusable, or "" if no problem is found.

    An empty `folder` means that there is no certificate.
    The first reachable endpoint decides. An unreachable cluster is left to the test itself.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(["h2"])
    if folder:
        try:
            context.load_cert_chain(path := Path(folder, CERTIFICATE), password="")
            context.load_verify_locations(path := Path(folder, CLUSTER_CA))
        except OSError as error:
            reason = "invalid PEM content" if isinstance(error, ssl.SSLError) else error.strerror
            return f"cannot load the certificate {path}: {reason}; {_ADVICE}"
    for endpoint in endpoints:
        with suppress(OSError, ValueError):
            return _handshake_problem(context, endpoint, folder)
    return ""


def network_problem(endpoints: Sequence[str]) -> str:
    """Return an error message if no endpoint accepts a connection, or else ""."""
    for endpoint in endpoints:
        with suppress(OSError, ValueError):
            _connect(endpoint).close()
            return ""
    return f"it cannot reach any node at {', '.join(endpoints)}; check its routes and firewall"


def _connect(endpoint: str) -> socket.socket:
    """Open a TCP connection. Raises `OSError` and `ValueError`."""
    address = urlsplit(f"//{endpoint}")
    return socket.create_connection((address.hostname, address.port or 0), _TIMEOUT_S)


def _handshake_problem(context: ssl.SSLContext, endpoint: str, folder: str) -> str:
    """Try a TLS handshake with a node, and describe any certificate mistake that it shows."""
    with _connect(endpoint) as connection:
        try:
            context.wrap_socket(connection).close()
        except ssl.SSLCertVerificationError as error:
            if not folder:
                return f"{endpoint} requires a client certificate; {_ADVICE}"
            return f"{folder} does not trust {endpoint}: {error.verify_message}; {_ADVICE}"
        except ssl.SSLError as error:
            if folder and error.reason == "WRONG_VERSION_NUMBER":
                return f"{endpoint} does not use TLS; unset KESSAI_TLS"
    return ""
