"""Mutual TLS: accepted peers, certificate renewal and revocation."""

import asyncio
import itertools
import shutil
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography import x509

from coordinator.keyvalue import Changed, Listing
from coordinator.tls.connections import RELOAD_S, Credentials
from coordinator.tls.identity import read_identity
from coordinator.tls.names import CertificateError, Role
from coordinator.tls.revocations import UNREADABLE, Revocations
from deploy.tls import certificates
from deploy.topology import find
from tests import pki


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Create the certificates of a three-node cluster, and return their directory."""
    certificates.create(tmp_path, find("one-site-3node"))
    return tmp_path


def replace_authorities(folder: Path) -> None:
    """Create new CAs, and reissue all certificates from them."""
    for path in [*folder.glob("*-ca.*"), *folder.glob("*/certificate.pem")]:
        path.unlink()
    certificates.create(folder, find("one-site-3node"))


async def _call(port: int, credentials: Credentials) -> bytes:
    """Call the test gRPC server with `credentials`, and return the identity that it reports."""
    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials.channel()) as channel:
        call: Any = channel.unary_unary("/t.T/Who")
        answer: bytes = await call(b"", timeout=5)
        return answer


@asynccontextmanager
async def answering(node: Credentials) -> AsyncIterator[tuple[int, int]]:
    """Run a gRPC server that returns the caller's identity; yield its two ports."""

    async def who(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        """Return the identity in the caller's client certificate."""
        (pem,) = context.auth_context()["x509_pem_cert"]
        return str(node.identify(pem.decode())).encode()

    server = grpc.aio.server()
    server.add_generic_rpc_handlers(
        (
            grpc.method_handlers_generic_handler(
                "t.T", {"Who": grpc.unary_unary_rpc_method_handler(who)}
            ),
        )
    )
    terminals = server.add_secure_port("127.0.0.1:0", node.server(shops=True))
    peers = server.add_secure_port("127.0.0.1:0", node.server())
    await server.start()
    try:
        yield terminals, peers
    finally:
        await server.stop(None)


async def test_running_grpc_server_reloads_renewed_certificates(folder: Path) -> None:
    async with answering(Credentials(folder / "a1")) as (terminals, peers):
        till = certificates.issue(folder, "one-site", Role.TERMINAL, "M42/T7")
        assert await _call(terminals, Credentials(till)) == b"terminal/M42/T7"
        assert await _call(peers, Credentials(folder / "operator")) == b"operator/all"
        with pytest.raises(grpc.aio.AioRpcError):
            await _call(peers, Credentials(till))
        replace_authorities(folder)
        assert await _call(peers, Credentials(folder / "operator")) == b"operator/all"
        with pytest.raises(grpc.aio.AioRpcError):
            await _call(terminals, Credentials(till))


@pytest.mark.parametrize("spoil", [Path.unlink, lambda path: path.write_bytes(b"")])
async def test_previous_credentials_stay_in_use_while_certificate_files_are_unreadable(
    folder: Path, spoil: Callable[[Path], object]
) -> None:
    """A node keeps using its loaded TLS certificate while the files on disk are unreadable.

    Otherwise a node would crash when it reconnects to etcd during a renewal.
    """
    node = Credentials(folder / "a2")
    async with answering(Credentials(folder / "a1")) as (_, peers):
        assert await _call(peers, node) == b"node/a2"
        before = node.client_context()
        for path in (folder / "a2").iterdir():
            spoil(path)
        assert await _call(peers, node) == b"node/a2"
        assert node.client_context() is before
        replace_authorities(folder)
        assert await _call(peers, node) == b"node/a2"
        assert node.client_context() is not before


async def test_running_socket_server_reloads_renewed_certificates(folder: Path) -> None:
    def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send a greeting to the client, and close the connection."""
        writer.write(b"welcome")
        writer.close()

    server = await asyncio.start_server(
        greet,
        "127.0.0.1",
        0,
        ssl=Credentials(folder / "a1").server_context(),
    )
    port = server.sockets[0].getsockname()[1]

    async def let_in(holder: str) -> bool:
        """Whether the server accepts a TLS connection with the certificate of `holder`."""
        trusts = Credentials(folder / holder).client_context()
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=trusts)
        try:
            return await reader.read() == b"welcome"
        except OSError:
            return False
        finally:
            writer.close()

    async with server:
        assert await let_in("a2")
        assert not await let_in("gateway")  # a shop's
        replace_authorities(folder)
        assert await let_in("a2")


def test_operator_certificate_issued_by_the_merchant_ca_is_rejected(folder: Path) -> None:
    own = certificates.issue(folder, "one-site", Role.GATEWAY, "till")
    (folder / "cluster-ca.pem").write_bytes((folder / "shops-ca.pem").read_bytes())
    (folder / "cluster-ca.key").write_bytes((folder / "shops-ca.key").read_bytes())
    forged = certificates.issue(folder, "one-site", Role.OPERATOR, "root")
    with pytest.raises(CertificateError, match="operator/root: not issued by"):
        Credentials(folder / "a1").identify((forged / "certificate.pem").read_text())
    assert Credentials(own).identity.role is Role.GATEWAY


def test_tls_session_cannot_be_resumed_after_its_ca_is_replaced(folder: Path) -> None:
    """A resumed session presents no certificate, so its issuer would not be checked."""
    listening = Credentials(folder / "a1").server_context()
    caller = Credentials(folder / "a2").client_context()
    server = socket.create_server(("127.0.0.1", 0))

    def answer() -> None:
        """Accept two TLS connections, and greet each client whose handshake succeeds."""
        for _ in range(2):
            plain, _ = server.accept()
            try:
                with listening.wrap_socket(plain, server_side=True) as connection:
                    connection.sendall(b"welcome")
            except OSError:
                pass

    def call(session: ssl.SSLSession | None) -> tuple[bytes, ssl.SSLSession | None]:
        """Connect over TLS, resuming `session` if given; return the greeting and the session."""
        plain = socket.create_connection(server.getsockname())
        with caller.wrap_socket(plain, server_hostname="127.0.0.1", session=session) as connection:
            return connection.recv(100), connection.session

    answering = threading.Thread(target=answer)
    answering.start()
    said, session = call(None)
    assert said == b"welcome"
    replace_authorities(folder)
    try:
        said, _ = call(session)
    except OSError:
        said = b""
    answering.join()
    server.close()
    assert said == b""


@pytest.mark.soak(ci=True)
def test_cached_peer_certificate_is_rejected_once_its_ca_is_replaced(folder: Path) -> None:
    node = Credentials(folder / "a1")
    operator = (folder / "operator" / "certificate.pem").read_text()
    assert str(node.identify(operator)) == "operator/all"
    ours = folder / "a1" / "cluster-ca.pem"
    ours.write_bytes(b"")  # somebody copies a new one
    waited = time.monotonic() + 2 * RELOAD_S
    while time.monotonic() < waited:
        assert str(node.identify(operator)) == "operator/all"
    replace_authorities(folder)
    with pytest.raises(CertificateError, match="not issued by"):
        all(node.identify(operator) for _ in itertools.count())


def test_revoked_certificates_and_those_of_another_cluster_are_rejected(folder: Path) -> None:
    node = Credentials(folder / "a1")
    other = certificates.issue(folder, "other", Role.OPERATOR, "all")
    with pytest.raises(CertificateError, match="belongs to cluster 'other'"):
        node.identify((other / "certificate.pem").read_text())
    node.revoke({"node/a2": datetime.now(UTC)})
    with pytest.raises(CertificateError, match="node/a2 has been revoked"):
        node.identify((folder / "a2" / "certificate.pem").read_text())


TILL = "terminal/M42/T7"
THEN = datetime(2026, 12, 23, 10, tzinfo=UTC)


def revoked(path: Path, *news: Listing | tuple[Changed, ...]) -> Mapping[str, datetime]:
    """The revocation list after these etcd events are applied to the file at `path`."""
    told: list[Mapping[str, datetime]] = [{}]
    revocations = Revocations("revoked/", path, told.append)
    for each in news:
        revocations.deliver(each)
    return told[-1]


def said(value: str | None) -> tuple[Changed, ...]:
    """Build the watch event that sets the terminal's revocation to `value`, or deletes it."""
    return (Changed(f"revoked/{TILL}", None if value is None else value.encode(), 7),)


def test_certificate_revocation_is_saved_to_disk_and_survives_loss_from_etcd(
    tmp_path: Path,
) -> None:
    path = tmp_path / "revoked.json"
    assert revoked(path, said(THEN.isoformat())) == {TILL: THEN}
    assert revoked(path) == {TILL: THEN}
    assert revoked(path, Listing(1, ()), said(None)) == {TILL: THEN}


@pytest.mark.parametrize(
    ("written", "until"),
    [("2026-12-23T10:00", THEN), ("today", datetime.max.replace(tzinfo=UTC))],
)
def test_revocation_time_defaults_to_utc_and_an_invalid_one_revokes_indefinitely(
    tmp_path: Path, written: str, until: datetime
) -> None:
    """A certificate revocation time with no zone is read as UTC; an unparsable one never ends."""
    assert revoked(tmp_path / "revoked.json", said(written)) == {TILL: until}


def test_certificate_revocation_applies_even_if_it_cannot_be_saved(tmp_path: Path) -> None:
    assert revoked(tmp_path / "gone" / "revoked.json", said(THEN.isoformat())) == {TILL: THEN}


def test_corrupt_certificate_revocation_file_raises_an_error(tmp_path: Path) -> None:
    (tmp_path / "revoked.json").write_text("{")
    with pytest.raises(CertificateError, match="delete it"):
        revoked(tmp_path / "revoked.json")


@pytest.mark.parametrize(
    "order", list(itertools.permutations(["2026-12-23T10:00", "2026-10-01", "?"]))
)
def test_latest_certificate_revocation_time_wins_in_any_order_across_restarts(tmp_path, order):
    """Of several revocation times for one certificate holder, the latest is kept, in any order."""
    path = tmp_path / "revoked.json"
    for value in order:
        assert (revoked(path, said(value))[TILL] == UNREADABLE) == (value == "?")
    assert revoked(path, said("2026-01-01")) == {TILL: THEN}


def test_reissued_certificate_is_valid_immediately_after_a_revocation(folder):
    node, path = Credentials(folder / "a1"), folder / "gateway/certificate.pem"
    stolen = path.read_bytes()
    node.revoke({"gateway/all": datetime.now(UTC)})
    certificates.issue(folder, "one-site", Role.GATEWAY, "all")
    assert str(node.identify(path.read_bytes())) == "gateway/all"
    with pytest.raises(CertificateError, match="revoked"):
        node.identify(stolen)


@pytest.mark.parametrize("stated", ["2999-01-01T00:00:00Z", "2999-01-01", "branch 7"])
def test_certificate_issue_time_falls_back_to_not_before_if_the_stated_one_is_implausible(stated):
    """A certificate with a bad custom issue time is dated by its X.509 notBefore field."""
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"spiffe://c/{TILL}")])
    certificate = pki.minimal_pair(f"2.5.4.46={stated}", names).certificate
    assert read_identity(certificate).since == certificate.not_valid_before_utc


def test_new_certificates_pass_strict_verification_if_the_clock_is_minutes_behind(folder):
    a1, a2 = Credentials(folder / "a1"), Credentials(folder / "a2")
    assert pki.handshake(a2, a1, strict=True) == "node/a2"
    slow = str(int((a1.identity.since - timedelta(minutes=4)).timestamp()))
    for ca, leaf in (("cluster", "e1/certificate.pem"), ("shops", "gateway/client-cert.pem")):
        options = ["-x509_strict", "-attime", slow, "-CAfile", f"{ca}-ca.pem", leaf]
        subprocess.run(["openssl", "verify", *options], cwd=folder, check=True)


@pytest.fixture
def released(tmp_path):
    """Issue certificates as release a6be0eb did, and return their directory."""
    (tmp_path / "old").mkdir()
    pki.issue_as_a6be0eb(tmp_path / "old", certificates.holders(find("one-site-3node")))
    return tmp_path / "old"


def test_certificates_of_earlier_releases_work_with_python_3_13_defaults(released, monkeypatch):
    default = ssl.create_default_context

    def strict_default(*arguments, **options):
        """Create a default SSL context with strict X.509 checks, as Python 3.13 does."""
        context = default(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict_default)
    a1, a2 = Credentials(released / "a1"), Credentials(released / "a2")
    a1.check()
    assert pki.handshake(a2, a1) == "node/a2"
    with pytest.raises(ssl.SSLCertVerificationError):
        pki.handshake(a2, a1, strict=True)


async def test_upgraded_ca_passes_strict_verification_and_works_with_older_certificates(
    released, tmp_path
):
    upgraded = shutil.copytree(released, tmp_path / "new")
    certificates.create(upgraded, find("one-site-3node"))
    for client, server in itertools.product((released, upgraded), repeat=2):
        node, strict = Credentials(server / "a1"), client == server == upgraded
        assert pki.handshake(Credentials(client / "a2"), node, strict=strict) == "node/a2"
        async with answering(node) as (terminals, _):
            assert await _call(terminals, Credentials(client / "gateway")) == b"gateway/all"


def test_certificate_revocation_file_of_an_earlier_release_still_applies(released):
    node, path = Credentials(released / "a1"), released / "revoked.json"
    path.write_text(f'{{"gateway/all":"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"}}')
    Revocations("revoked/", path, node.revoke)
    with pytest.raises(CertificateError, match="revoked"):
        node.identify((released / "gateway/certificate.pem").read_bytes())
