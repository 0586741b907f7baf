"""The connection to an acquirer: ISO 8583 frames over TLS, or over plain TCP on loopback."""

import asyncio
import os
import socket
import ssl
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path
from typing import Final

from coordinator.runtime.addresses import split_address
from coordinator.runtime.installation import install_advice
from coordinator.runtime.settings import SettingsError
from coordinator.tls.connections import VERIFY_FLAGS
from coordinator.tls.trust import read_certificates
from node.acquirers.frame_writer import FrameWriter
from node.acquirers.framing import FrameReader
from node.acquirers.matching import SentRequests
from node.acquirers.messages import (
    KEEP_ALIVE,
    SIGN_OFF,
    Connection,
    InvalidMessage,
    Request,
    Response,
)
from node.acquirers.timers import awake_timeout
from node.settings import Acquirer, check_acquirers

READ_BYTES: Final = 8192
"""How much is decoded before other tasks get a turn."""

CONNECT_MIN_S: Final = 1.0

REMEMBERED_TRACES: Final = 4096
"""How many requests beyond those in flight can be matched with a response that lacks their RRN."""

_UNKNOWN_ISSUER_CODES: Final = frozenset({2, 7, 18, 19, 20, 21})  # OpenSSL's X509_V_ERR_*


def require_codec() -> None:
    """Load the ISO 8583 codec. Raises `SettingsError` if its library is not installed."""
    try:
        import_module("node.acquirers.iso8583")
    except ImportError as problem:
        raise SettingsError(
            f"acquirer links need their extra ({problem}): {install_advice('acquirers')}"
        ) from problem


async def connect_to_acquirer(acquirer: Acquirer) -> Connection:
    """Open a connection to an acquirer. Raises `OSError`, whose text names the cause.

    The certificate files are read each time, so renewed ones apply from the next connection.
    """
    try:
        check_acquirers([acquirer])
        host, port = split_address(acquirer.address)
        context = await asyncio.to_thread(_load_tls_context, acquirer) if acquirer.ca else None
        reader, writer = await _open_stream(host, port, acquirer.timeout_ms / 1000)
        try:
            if context:
                await writer.start_tls(context, server_hostname=acquirer.server_name or host)
        except BaseException:
            writer.transport.abort()
            raise
    except (OSError, ValueError) as problem:
        cause = _describe_failure(problem, acquirer)
        raise ConnectionError(f"cannot connect to {acquirer.address}: {cause}") from problem
    return _StreamConnection(acquirer, reader, writer)


async def _open_stream(
    host: str, port: int, timeout_s: float
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first IP address of `host` that accepts within `timeout_s`. Raises `OSError`.

    Only this step has so short a limit: a new attempt finds a repaired line sooner than TCP's
    backoff does, while a slow name lookup or TLS handshake needs more time.
    """
    failure = OSError("the host name has no address")
    for *_, address in await asyncio.get_running_loop().getaddrinfo(
        host, port, type=socket.SOCK_STREAM
    ):
        try:
            async with awake_timeout(max(timeout_s, CONNECT_MIN_S)):
                return await asyncio.open_connection(str(address[0]), port)
        except OSError as problem:
            failure = problem
    raise failure


def _load_tls_context(acquirer: Acquirer) -> ssl.SSLContext:
    """Build a client context from an acquirer's files. Raises `ValueError`."""
    context = create_tls_context(
        ssl.PROTOCOL_TLS_CLIENT, acquirer.ca, acquirer.certificate, acquirer.key
    )
    if acquirer.certificate:  # an acquirer that rejects it may not say why
        expiry = read_certificates(Path(acquirer.certificate))[0].not_valid_after_utc
        if expiry < datetime.now(UTC):
            raise ValueError(
                f"this node's certificate {acquirer.certificate} expired on {expiry:%Y-%m-%d}"
            )
    return context


def create_tls_context(protocol: int, ca: str, certificate: str, key: str) -> ssl.SSLContext:
    """Build a context for either end that trusts only `ca`. A `ValueError` names a bad file."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags = VERIFY_FLAGS
    for path in filter(None, (ca, certificate, key)):
        try:
            Path(path).open("rb").close()
        except OSError as problem:
            raise ValueError(f"{path} cannot be read: {problem.strerror}") from problem
    try:
        context.load_verify_locations(ca)
    except OSError as problem:
        raise ValueError(f"{ca} has no CA certificate in PEM") from problem
    try:
        if certificate:  # without a password, OpenSSL would prompt for that of an encrypted key
            context.load_cert_chain(certificate, key or None, password="")
    except OSError as problem:
        raise ValueError(
            f"expected a PEM certificate in {certificate}, "
            f"and its unencrypted key in {key or 'the same file'}"
        ) from problem
    return context


def _describe_failure(problem: Exception, acquirer: Acquirer) -> str:
    """Word a connection's error for an operator. The same cause gives the same text."""
    if isinstance(problem, ssl.SSLCertVerificationError):
        if problem.verify_code in _UNKNOWN_ISSUER_CODES:
            return f"the acquirer's certificate was not issued by a CA in {acquirer.ca}"
        return f"the acquirer's certificate is not valid: {problem.verify_message}"
    if isinstance(problem, ssl.SSLError):
        reason = (getattr(problem, "reason", None) or "unknown").lower().replace("_", " ")
        if "alert" in reason and ("certificate" in reason or "unknown ca" in reason):
            return f"the acquirer rejected this node's certificate ({reason})"
        return f"TLS failed ({reason})"
    if isinstance(problem, socket.gaierror):
        return f"the host name cannot be resolved ({problem.strerror})"
    if isinstance(problem, OSError) and problem.errno:
        return os.strerror(problem.errno).lower()
    if isinstance(problem, TimeoutError):
        return "the connection timed out"
    return str(problem) or "the acquirer closed the connection during the TLS handshake"


class _StreamConnection:
    """Implements `Connection`, and responds to the acquirer's own network management requests."""

    def __init__(
        self, acquirer: Acquirer, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        from node.acquirers import field_table, iso8583  # need the extra, which nodes may lack

        self._encode, self._decode = iso8583.encode_request, iso8583.decode_from_acquirer
        self._table = field_table.FieldTable(acquirer)
        self._sent = SentRequests(
            acquirer.max_in_flight + REMEMBERED_TRACES, has_unique_stans=acquirer.unique_trace
        )
        self._acquirer = acquirer
        self._reader = reader
        self._writer = writer  # asyncio closes the socket when this is collected
        self._incoming = FrameReader(acquirer.framing)
        self._outgoing = FrameWriter(writer.transport)
        self._has_received = False
        self._has_more = False
        self._problem = ""
        if not writer.is_closing():
            writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self, request: Request) -> None:
        """Queue a request without blocking. Raises `InvalidMessage` or `OSError`."""
        if self._problem:
            raise ConnectionError(self._problem)
        if not self._outgoing.write(self._encode(request, self._table, self._sent)):
            raise InvalidMessage("the acquirer does not read its messages")

    async def receive(self) -> Response:
        """Return the next response or notice. Raises `InvalidMessage`, or `OSError` at the end."""
        while not self._problem:
            if (message := self._incoming.read_message()) is None:
                await self._read_more()
                continue
            if not message:
                return KEEP_ALIVE
            decoded = self._decode(message, self._table, self._sent)
            if isinstance(decoded, Response):
                return decoded
            self._outgoing.write(decoded.response_frame)
            if not decoded.is_sign_off:
                return KEEP_ALIVE
            self._outgoing.flush()  # the caller may close the connection next
            return SIGN_OFF
        raise ConnectionError(self._problem)

    async def _read_more(self) -> None:
        """Pass the next received bytes to the frame reader, or record why there are no more."""
        if self._has_more:
            await asyncio.sleep(0)  # `read` does not yield while it has data
        try:
            data = await self._reader.read(READ_BYTES)
        except ConnectionError:
            data = b""
        except OSError as problem:
            self._abort(_describe_failure(problem, self._acquirer))
            return
        self._has_more = len(data) == READ_BYTES
        if data:
            self._has_received = True
            self._incoming.feed(data)
        elif self._has_received:
            self._abort("the acquirer closed the connection")
        else:
            # In TLS 1.3, the server checks the client's certificate after the client has finished.
            hint = "accept this node's certificate" if self._acquirer.ca else "expect TLS (`ca`)"
            self._abort(f"the acquirer closed the connection without a response: does it {hint}?")

    def _abort(self, problem: str) -> None:
        """Close the socket at once. The first problem is the one that callers get."""
        if not self._problem:
            self._problem = problem
            self._writer.transport.abort()

    def close(self) -> None:
        """Close the connection at once, and discard what it has not sent."""
        self._abort("the connection was closed")
