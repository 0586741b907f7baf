"""Tells a cluster that is down from one that does not accept the caller's certificates."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Final

from coordinator.runtime.addresses import split_address
from coordinator.tls.connections import Credentials
from coordinator.tls.names import CLUSTER_CA, CertificateError
from deploy.topology import Topology

_UNKNOWN_ISSUER: Final = frozenset({2, 7, 18, 19, 20, 21})
"""OpenSSL's X509_V_ERR codes for a certificate that no trusted CA has signed."""


def diagnose_handshakes(topology: Topology, tls: Credentials, timeout_s: float) -> dict[str, str]:
    """Explains, for each node, why TLS handshakes with the caller's certificates fail.

    gRPC reports a failed handshake like a closed port, so this connects again without it.
    """
    with ThreadPoolExecutor(len(topology.nodes)) as pool:
        found = pool.map(lambda node: _diagnose(node.peers, tls, timeout_s), topology.nodes)
        return {node.name: why for node, why in zip(topology.nodes, found, strict=True) if why}


def _diagnose(address: str, tls: Credentials, timeout_s: float) -> str:
    """Tries a TLS handshake with a node, and describes any fault in our own certificates."""
    host, port = split_address(address)
    try:
        with (
            socket.create_connection((host, port), timeout_s) as connection,
            tls.client_context().wrap_socket(connection, server_hostname=host),
        ):
            pass
    except ssl.SSLCertVerificationError as problem:
        if problem.verify_code in _UNKNOWN_ISSUER:
            return (
                f"your certificates are not from the cluster's CA ({tls.folder / CLUSTER_CA} does "
                "not have it): use the cluster's own certificate directory"
            )
        return ""
    except OSError:
        return ""
    # In TLS 1.3, the server checks the client's certificate after the client's handshake.
    return _describe_own_fault(tls)


def _describe_own_fault(tls: Credentials) -> str:
    """Describes why no node would accept the caller's certificate; empty if it looks valid."""
    try:
        tls.check()
    except CertificateError as problem:
        return f"your certificate in {tls.folder} is unusable: {problem}"
    if tls.identity.until < datetime.now(UTC):
        return f"your certificate in {tls.folder} has expired: run `kessai certificates renew`"
    return ""
