"""Recognises etcd versions with published bypasses of their access control (docs/etcd.md)."""

from __future__ import annotations

import re
from typing import Final

from coordinator.runtime.installation import doc_path

_FIRST_FIXED: Final = ((3, 5, 33), (3, 6, 14), (3, 7, 1))
"""In each series, the first release without any of the advisories that the page lists."""


def access_control_warning(version: str) -> str | None:
    """Return a warning if an etcd version lacks the access control security fixes; otherwise None.

    `version` is a string such as "3.5.16". An unrecognisable one also gets a warning.
    """
    match = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    number = tuple(map(int, match.groups())) if match else ()
    fixed = next((each for each in _FIRST_FIXED if number[:2] <= each[:2]), None)
    if fixed is None or number >= fixed:
        return None
    return (
        f"Warning: etcd {version} lacks security fixes, so a certificate of the cluster CA may be "
        f"able to bypass its etcd role. In production, use etcd {'.'.join(map(str, fixed))} or a "
        f"later patch release: see {doc_path('etcd.md')}"
    )
