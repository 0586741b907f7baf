"""The revocation list: published in etcd, and kept on disk so that it applies without etcd.

Both map a key to an ISO 8601 time:

    ROLE/NAME             revokes every certificate issued to that name up to the time
    ROLE/NAME#SERIAL      revokes one certificate (upper-case hexadecimal), whatever the time
    ROLE/NAME#last-valid  on disk only: the time that applied before etcd held an unreadable one
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from coordinator.keyvalue import Changed, Listing
from coordinator.runtime.atomic_files import (
    write_atomically,
)
from coordinator.tls.identity import Identity
from coordinator.tls.names import CertificateError

REVOKED_FILE: Final = "revoked.json"

UNREADABLE: Final = datetime.max.replace(tzinfo=UTC)
"""Stands in for a value that is not a time. It blocks the name until the value is corrected."""

RevocationList = Mapping[str, datetime]


def is_revoked(identity: Identity, revoked: RevocationList) -> bool:
    """Whether the revocation list covers a certificate, by holder name or by serial number."""
    cutoff = revoked.get(identity.holder)
    return (cutoff is not None and identity.since <= cutoff) or identity.serial_key in revoked


def read_revocations(path: Path) -> dict[str, datetime]:
    """Read the revocation list at `path`; empty if there is none. Raises `CertificateError`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, datetime])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.MsgspecError) as problem:
        raise CertificateError(
            f"{path}: {problem}: delete it, and try again while etcd is reachable"
        ) from problem


def save_revocations(path: Path, revoked: RevocationList) -> None:
    """Replace the revocation list at `path` atomically. Raises `OSError`."""
    write_atomically(path, msgspec.json.encode(revoked))


class Revocations:
    """A node's durable copy of the certificate revocation list in etcd.

    Merges the keys under `prefix` in etcd into the file at `path`, and passes the whole list to
    `on_change`, starting with the saved one. Raises `CertificateError` for an unreadable file.

    Deleting a key or restoring an older etcd backup undoes no revocation.
    """

    def __init__(
        self, prefix: str, path: Path, on_change: Callable[[RevocationList], None]
    ) -> None:
        self._prefix = prefix
        self._path = path
        self._on_change = on_change
        self._all = read_revocations(path)
        on_change(self._all)

    def deliver(self, news: Listing | tuple[Changed, ...]) -> None:
        """Update the revocation list from an etcd listing or from watch events."""
        changed = False
        for each in news.pairs if isinstance(news, Listing) else news:
            if each.key.startswith(self._prefix) and each.value is not None:
                changed |= self._merge(each.key.removeprefix(self._prefix), parse_time(each.value))
        if changed:
            self._on_change(self._all)
            with suppress(OSError):  # a full disk must not stop the node; etcd has the list too
                save_revocations(self._path, self._all)

    def _merge(self, key: str, cutoff: datetime) -> bool:
        """Merge one revocation, keeping the later cutoff; return whether the list changed."""
        before, last_valid = self._all.get(key), f"{key}#last-valid"
        if cutoff == before:
            return False
        if before == UNREADABLE:
            cutoff = max(cutoff, self._all.pop(last_valid, cutoff))
        elif before is not None:
            if cutoff < before:
                return False
            if cutoff == UNREADABLE:
                self._all[last_valid] = before
        self._all[key] = cutoff
        return True


def parse_time(value: bytes) -> datetime:
    """Parse an etcd value as a time, in UTC unless it has an offset; `UNREADABLE` if invalid."""
    try:
        found = datetime.fromisoformat(value.decode())
    except ValueError:
        return UNREADABLE
    return found if found.tzinfo else found.replace(tzinfo=UTC)
