"""Settings for an etcd that Kessai does not operate (docs/etcd.md)."""

from typing import Final

import msgspec

_FILE_KEYS: Final = ("ca_file", "cert_file", "key_file", "password_file")


class ExternalEtcd(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How to reach the etcd."""

    endpoints: tuple[str, ...]
    """Client addresses, as `host:port` or URLs."""
    prefix: str = ""
    """A prefix for every key that Kessai stores in etcd."""
    ca_file: str = ""
    """The CA of etcd's server certificates. Required unless the endpoints are on loopback. Default:
    no TLS."""
    cert_file: str = ""
    """Client certificate in PEM."""
    key_file: str = ""
    """The unencrypted private key of the client certificate. Default: `cert_file`."""
    username: str = ""
    """User for password authentication."""
    password_file: str = ""
    """A file that contains the password."""

    def files(self) -> dict[str, str]:
        """Return the configured credential file paths, keyed by setting name."""
        return {key: path for key in _FILE_KEYS if (path := getattr(self, key))}
