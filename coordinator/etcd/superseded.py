"""Tells the cluster's etcd from an earlier one that has come back (protocol rule X7). No I/O.

When the last site takes over alone, it replaces etcd with a copy whose revision is much higher. The
lost members keep their addresses and data, and two of them form a healthy etcd again when they
return. Only its revision shows that it is out of date.
"""

from __future__ import annotations

from typing import Final

REVISION_JUMP: Final = 1_000_000_000
"""How far the copy's revision is raised. At 50 writes a second, half of it takes four months."""


def is_superseded(revision: int, highest_seen: int) -> bool:
    """Whether an etcd at `revision` has been replaced by one that has reached `highest_seen`."""
    return highest_seen - revision > REVISION_JUMP // 2
