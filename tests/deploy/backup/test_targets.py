"""Targets that lack an optional operation still hold a backup, and errors name their cause."""

import errno
import os
import re
import ssl
import threading
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from deploy.backup import BackupError, ObjectCold
from deploy.backup.s3 import describe_error
from deploy.backup.target import open_target, target_url
from tests.ports import free_port

CHECKSUM = "x-amz-checksum-sha256"


class Handler(BaseHTTPRequestHandler):
    """Acknowledges writes and deletions, unless the server's `refuses` says otherwise."""

    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        is_refused = self.server.refuses(self)
        self.server.requests.append((self.command, not is_refused))
        deleted = "".join(f"<Deleted>{key}</Deleted>" for key in re.findall("<Key>.*?</Key>", body))
        reply = f"<DeleteResult>{deleted}</DeleteResult>".encode() if deleted else b""
        self.send_response(400 if is_refused else 200)
        self.send_header("ETag", '"0"')
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    do_PUT = do_POST = do_DELETE = respond

    def do_GET(self):
        """Refuse a read, with the object's name as the error code."""
        reply = f"<Error><Code>{self.path.rpartition('/')[2]}</Code></Error>".encode()
        self.send_response(403)
        self.send_header("Content-Length", str(len(reply)))
        self.end_headers()
        self.wfile.write(reply)

    def log_message(self, *arguments):
        pass


@pytest.fixture
def s3(monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_port()}")

    @contextmanager
    def serve(refuses=lambda request: False, tls=None):
        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            server.refuses, server.requests = refuses, []
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            url = f"http{'s' if tls else ''}://127.0.0.1:{server.server_port}"
            monkeypatch.setenv("AWS_ENDPOINT_URL", url)
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            try:
                yield server.requests
            finally:
                server.shutdown()

    return serve


@pytest.mark.parametrize(
    ("refuses", "accepted"),
    [
        (lambda request: CHECKSUM not in request.headers, [True, True]),
        (lambda request: CHECKSUM in request.headers, [False, True, True]),
    ],
    ids=["object lock", "no checksum support"],
)
def test_s3_upload_succeeds_with_or_without_checksum_support(s3, refuses, accepted):
    with s3(refuses) as requests:
        target = open_target("s3://bucket")
        target.put("a", b"")
        target.put("b", b"content")
    assert requests == [("PUT", each) for each in accepted]


@pytest.mark.parametrize(
    ("refused", "methods"),
    [("", ["DELETE", "POST", "POST"]), ("POST", ["DELETE", "POST", *["DELETE"] * 4])],
)
def test_s3_delete_falls_back_to_single_objects(s3, refused, methods):
    with s3(lambda request: request.command == refused) as requests:
        target = open_target("s3://bucket")
        for names in (["a"], ["b", "c"], ["d", "e"]):
            target.delete(names)
    assert [method for method, _ in requests] == methods


@pytest.mark.parametrize(
    ("code", "kind"), [("InvalidObjectState", ObjectCold), ("AccessDenied", BackupError)]
)
def test_s3_tells_a_cold_storage_class_from_missing_privileges(s3, code, kind):
    with s3(), pytest.raises(BackupError) as caught:
        open_target("s3://bucket").get(code)
    assert caught.type is kind


@pytest.mark.parametrize(
    "url", ["s3://bucket", "S3://bucket/", "s3://bucket/a/b//", "a/../b/", "~"]
)
def test_the_policy_names_a_target_as_the_service_does(s3, url):
    assert target_url(url) == open_target(url).url


def test_s3_error_is_raised_when_every_request_variant_is_refused(s3):
    with s3(lambda request: True):
        target = open_target("s3://bucket")
        with pytest.raises(BackupError, match=r"cannot write s3://bucket/a: .*400"):
            target.put("a", b"")
        with pytest.raises(BackupError, match=r"cannot delete s3://bucket/a: .*400"):
            target.delete(["a", "b"])


def private_tls(folder, address="127.0.0.1", days_left=1):
    """A server context whose certificate comes from the CA in `folder`/ca.pem."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)

    def issue(subject, extension, days):
        name = x509.Name.from_rfc4514_string
        dates = now - timedelta(days=9), now + timedelta(days=days)
        builder = x509.CertificateBuilder(name("CN=ca"), name(subject), key.public_key(), 1, *dates)
        signed = builder.add_extension(extension, critical=False).sign(key, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM)

    (folder / "ca.pem").write_bytes(issue("CN=ca", x509.BasicConstraints(True, None), 1))
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))])
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (folder / "server.pem").write_bytes(issue("CN=server", names, days_left) + private)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.pem")
    return context


@pytest.mark.soak(ci=True)
def test_s3_private_ca_is_trusted_only_if_aws_ca_bundle_names_it(s3, tmp_path, monkeypatch):
    with s3(tls=private_tls(tmp_path)) as requests:
        with pytest.raises(BackupError, match="not trusted: set AWS_CA_BUNDLE"):
            open_target("s3://bucket").put("a", b"")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        open_target("s3://bucket").put("a", b"")
    assert requests == [("PUT", True)]
    for unusable in (tmp_path / "absent.pem", os.devnull):
        monkeypatch.setenv("AWS_CA_BUNDLE", str(unusable))
        with pytest.raises(BackupError, match=f"AWS_CA_BUNDLE: .*{unusable}"):
            open_target("s3://bucket")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("fault", "cause"),
    [({"days_left": -1}, "has expired"), ({"address": "127.0.0.2"}, "host name")],
)
def test_s3_error_says_why_the_tls_certificate_was_rejected(
    s3, tmp_path, monkeypatch, fault, cause
):
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    with s3(tls=private_tls(tmp_path, **fault)), pytest.raises(BackupError, match=cause):
        open_target("s3://bucket").put("a", b"")


def test_s3_error_names_a_refused_connection(s3):
    with pytest.raises(BackupError, match="Connection refused"):
        open_target("s3://bucket").get("a")


def test_s3_error_names_a_failed_name_lookup():
    message = """HTTP error: error sending request\n\nDebug source:\nGeneric { store: "S3", source:
        HttpError { kind: Connect, source: Error(Connect, ConnectError("dns error", Custom {
        kind: Uncategorized, error: "failed to lookup address information" })) } }"""
    assert describe_error(message).startswith("dns error: failed to lookup address information")


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EIO])
def test_unsupported_directory_fsync_is_tolerated_but_a_failed_one_is_an_error(
    tmp_path, monkeypatch, code
):
    def sync_folder(folder):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("coordinator.runtime.atomic_files.sync_folder", sync_folder)
    target = open_target(str(tmp_path))
    if code == errno.EIO:
        with pytest.raises(BackupError, match="Input/output error"):
            target.put("a/b", b"content")
    else:
        target.put("a/b", b"content")
        assert target.get("a/b") == b"content"


def test_target_that_forbids_deletion_holds_a_restorable_backup(harness, monkeypatch):
    def denied(names):
        raise BackupError("cannot delete")

    for operation in ("delete", "delete_folder"):
        monkeypatch.setattr(harness.repository.target, operation, denied)
    harness.pay()
    harness.service(keep_s=float("inf")).run_once()
    with pytest.raises(BackupError, match="cannot delete"):
        harness.service(keep_s=0).run_once()
    status, result = harness.command("verify")
    assert (status, result["snapshots"]) == (0, 2)
