"""Settings for an etcd that Kessai does not operate (docs/etcd.md)."""

from __future__ import annotations

from typing import Final

import msgspec

_FILE_KEYS: Final = ("ca_file", "cert_file", "key_file", "password_file")


class ExternalEtcd(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How to reach the etcd. `prefix` is prepended to every key; `ca_file` enables TLS."""

    endpoints: tuple[str, ...]
    prefix: str = ""
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    username: str = ""
    password_file: str = ""

    def files(self) -> dict[str, str]:
        """Return the configured credential file paths, keyed by setting name."""
        return {key: path for key in _FILE_KEYS if (path := getattr(self, key))}
