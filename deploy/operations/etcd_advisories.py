"""Recognises etcd versions with published bypasses of their access control (docs/etcd.md)."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from coordinator.runtime.installation import doc_path

Version = tuple[int, ...]


class Advisory(NamedTuple):
    """A security advisory of etcd, and the first fixed release of each affected series.

    `allows_writes` says that it lets a client change what its role may not.
    """

    name: str
    fixed_in: tuple[Version, ...]
    allows_writes: bool = False

    def fix_for(self, version: Version) -> Version | None:
        """Return the release that fixes this in `version`'s series; None if it is not affected."""
        fixed = next((each for each in self.fixed_in if version[:2] <= each[:2]), None)
        return fixed if fixed and version < fixed else None


ADVISORIES: Final = (
    Advisory("CVE-2026-33343", ((3, 5, 28), (3, 6, 9)), allows_writes=True),
    Advisory("CVE-2026-33413", ((3, 5, 28), (3, 6, 9)), allows_writes=True),
    Advisory("CVE-2026-44283", ((3, 5, 30), (3, 6, 11)), allows_writes=True),
    Advisory("GHSA-xg4h-6gfc-h4m8", ((3, 5, 33), (3, 6, 14), (3, 7, 1))),
    Advisory("GHSA-6vch-q96h-7gc3", ((3, 5, 33), (3, 6, 14), (3, 7, 1))),
)


def parse_version(text: str) -> Version:
    """Return the three numbers of a version such as "3.5.16" or "1:3.5.30-2"; () if it has none."""
    match = re.match(r"(?:\d+:)?(\d{1,9})\.(\d{1,9})\.(\d{1,9})", text)
    return tuple(map(int, match.groups())) if match else ()


def format_version(version: Version) -> str:
    """Join the numbers of a version or a series, as in "3.5"."""
    return ".".join(map(str, version))


def open_advisories(version: str) -> list[Advisory]:
    """List the advisories that affect an etcd version: all of them if it is unrecognisable."""
    return [each for each in ADVISORIES if each.fix_for(parse_version(version))]


def access_control_warning(version: str) -> str | None:
    """Return a warning if an etcd version lacks security fixes, or is unrecognisable; else None."""
    if not (advisories := open_advisories(version)):
        return None
    fixed = max(each.fix_for(parse_version(version)) or () for each in advisories)
    effect = (
        "so a certificate of the cluster CA may be able to bypass its etcd role"
        if any(each.allows_writes for each in advisories)
        else f"though none that lets a client write ({', '.join(each.name for each in advisories)})"
    )
    return (
        f"Warning: etcd {version} lacks security fixes, {effect}. In production, use etcd "
        f"{format_version(fixed)} or a later patch release: see {doc_path('etcd.md')}"
    )
