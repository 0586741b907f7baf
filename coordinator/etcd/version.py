"""The minimum supported etcd version."""

import re
from typing import Final

VERSION_MIN: Final = (3, 5, 16)
"""Older members revoke leases they should not, or lose data (etcd#15247; docs/decisions)."""


def is_supported_version(text: str) -> bool:
    """Whether an etcd version is at least `VERSION_MIN`, excluding its pre-releases."""
    match = re.match(r"(\d+)\.(\d+)\.(\d+)(-(?:rc|alpha|beta))?", text)
    if match is None:
        return False
    version = (int(match[1]), int(match[2]), int(match[3]))
    return version > VERSION_MIN or (version == VERSION_MIN and match[4] is None)
