"""Loads the certificates and the password for an external etcd."""

import os
import ssl
from contextlib import suppress
from pathlib import Path

import grpc

from coordinator.etcd.external import ExternalEtcd
from coordinator.tls.names import CertificateError
from coordinator.tls.trust import read_certificates


class EtcdCredentials:
    """The contents of an `ExternalEtcd`'s files. Raises `CertificateError` if one is unusable.

    Replaced files are reloaded. While they are unusable, as between the writes of a new certificate
    and its key, the previous contents stay in use.
    """

    def __init__(self, settings: ExternalEtcd) -> None:
        self.settings = settings
        self._load()

    @property
    def version(self) -> object:
        """A token that changes whenever a credential file changes."""
        with suppress(OSError):
            return [os.stat(path).st_ctime_ns for path in self.settings.files().values()]
        return None

    def channel(self) -> grpc.ChannelCredentials:
        """Return the gRPC credentials for a TLS channel to etcd."""
        with suppress(CertificateError):
            self._load()
        return self._channel

    def password(self) -> str:
        """The user's password."""
        with suppress(CertificateError):
            self._load()
        return self._password

    def _load(self) -> None:
        """Read and validate the certificate and password files."""
        settings = self.settings
        read = {key: _read_file(path) for key, path in settings.files().items()}
        if settings.ca_file:
            read_certificates(Path(settings.ca_file))
        if settings.cert_file:
            _check_key(settings.cert_file, settings.key_file or settings.cert_file)
        certificate = read.get("cert_file")
        key = read.get("key_file", certificate)
        self._channel = grpc.ssl_channel_credentials(read.get("ca_file"), key, certificate)
        self._password = read.get("password_file", b"").decode(errors="replace").rstrip("\r\n")


def _read_file(path: str) -> bytes:
    """Read an etcd credential file. Raises `CertificateError` if it is unreadable."""
    try:
        return Path(path).read_bytes()
    except OSError as problem:
        raise CertificateError(f"{path}: {problem.strerror}") from problem


def _check_key(cert_file: str, key_file: str) -> None:
    """Verify that the private key matches the certificate; gRPC gives no clear error."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(cert_file, key_file, password="")
    except OSError as problem:
        raise CertificateError(
            f"{key_file}: expected the unencrypted private key of {cert_file}: {problem}"
        ) from problem
