"""A web server's TLS context, which follows certificate renewals without a restart."""

import ssl
from contextlib import suppress
from pathlib import Path

from coordinator.tls.connections import VERIFY_FLAGS
from coordinator.tls.names import CertificateError


def reloading_context(certificate: Path, client_ca: Path | None = None) -> ssl.SSLContext:
    """Build a server context that reloads its files when they change. Raises `CertificateError`.

    `certificate` holds the key and chain. With `client_ca`, clients are asked for a certificate.
    """

    def load() -> ssl.SSLContext:
        """Build a TLS server context from the current files."""
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=client_ca)
        if client_ca:
            context.verify_mode = ssl.CERT_OPTIONAL  # so that a page can say what is missing
            context.verify_flags = VERIFY_FLAGS
        context.load_cert_chain(certificate, password="")
        return context

    def version() -> list[int]:
        """Return the change times of the certificate and CA files, to detect a renewal."""
        return [file.stat().st_ctime_ns for file in (certificate, client_ca) if file]

    try:
        loaded, current = version(), load()
    except OSError as problem:
        raise CertificateError(
            f"{certificate}: expected an unencrypted key and its certificate in PEM: {problem}"
        ) from problem

    def renew(connection: ssl.SSLObject, *_: object) -> None:
        """Give a new connection the current context, reloaded if the files changed."""
        nonlocal loaded, current
        with suppress(OSError):  # a half-written file
            if (found := version()) != loaded:
                loaded, current = found, load()
        connection.context = current

    current.sni_callback = renew
    return current
