"""Certificates that today's Kessai did not issue, and an in-memory TLS handshake."""

import re
import ssl
import subprocess
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from coordinator.tls.trust import BUNDLES, bundle_for
from deploy.tls.authority import KeyPair

ROOT = Path(__file__).resolve().parents[1]
RUNBOOK = (ROOT / "docs/operations/certificates.md").read_text()
SHELL_BLOCKS = re.findall(r"^```sh\n(?!# On hosts)(.*?)^```", RUNBOOK, re.MULTILINE | re.DOTALL)
BOTH_USAGES = (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH)


def issue_with_openssl(folder):
    """Run the runbook's OpenSSL example, which creates `pki` and `company` in `folder`."""
    (script,) = (block for block in SHELL_BLOCKS if "openssl req" in block)
    subprocess.run(["bash", "-ec", script], cwd=folder, check=True)


def minimal_pair(subject, extension, *more, ca=None):
    """A certificate without key identifiers, key usage or backdating."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name.from_rfc4514_string(subject)
    builder = x509.CertificateBuilder(
        ca.certificate.subject if ca else name, name, key.public_key(), x509.random_serial_number()
    )
    builder = builder.not_valid_before(now).not_valid_after(now + timedelta(days=90))
    for each in (extension, *more):
        builder = builder.add_extension(each, critical=ca is None)
    return KeyPair(builder.sign(ca.key if ca else key, hashes.SHA256()), key)


def issue_as_a6be0eb(folder, holders, usages=BOTH_USAGES):
    """Issue TLS certificates for the cluster `one-site` as release a6be0eb did.

    They have the file layout and certificate profile of that earlier release.
    """
    cas = {}
    for name in BUNDLES:
        ca = minimal_pair(f"CN=one-site {Path(name).stem}", x509.BasicConstraints(True, 0))
        (folder / name).write_bytes(ca.certificate_pem)
        (folder / name).with_suffix(".key").write_bytes(ca.key_pem)
        cas[name] = ca
    for holder in holders:
        names = [x509.UniformResourceIdentifier(f"spiffe://one-site/{holder}")]
        names += [x509.IPAddress(ip_address(host)) for host in set(holder.hosts)]
        pair = minimal_pair(
            f"CN={holder.role} {holder.name}",
            x509.SubjectAlternativeName(names),
            x509.ExtendedKeyUsage(usages),
            ca=cas[bundle_for(holder.role)],
        )
        path = holder.file(folder)
        path.parent.mkdir(parents=True)
        path.write_bytes(pair.key_pem + pair.certificate_pem)
        for name, ca in cas.items():
            path.with_name(name).write_bytes(ca.certificate_pem)


def handshake(client, server, *, strict=False):
    """Connect two `Credentials`; return the client's name as the server sees it."""
    connecting, listening = client.client_context(), server.server_context()
    if strict:
        connecting.verify_flags |= ssl.VERIFY_X509_STRICT
        listening.verify_flags |= ssl.VERIFY_X509_STRICT
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    near = connecting.wrap_bio(down, up, server_hostname="127.0.0.1")
    far = listening.wrap_bio(up, down, server_side=True)
    for end in (near, far) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return str(server.identify_peer(far))


def snapshot(folder):
    """Return the change time of every path in `folder`, so that a test can detect any write."""
    return {path: path.stat().st_ctime_ns for path in (folder, *folder.rglob("*"))}
