"""Tells the cluster's etcd from an earlier one that has come back (protocol rule X7). No I/O.

When the last site takes over alone, it replaces etcd with a copy whose revision is much higher. The
lost members keep their addresses and data, and two of them form a healthy etcd again when they
return. Only its revision shows that it is out of date.
"""

from typing import Final

REVISION_JUMP: Final = 10**12
"""How far the copy's revision is raised. No cluster may ever get half as far by its own writes, or
its configuration would be outdated. At 50 writes a second, that takes 300 years."""

MAX_LAG: Final = 5 * 10**8
"""No member of the same etcd is this far behind. It is half the jump that release 0.5.0 made."""


def is_superseded(revision: int, highest_seen: int) -> bool:
    """Whether an etcd at `revision` has been replaced by one that has reached `highest_seen`."""
    return highest_seen - revision > MAX_LAG


def is_copied(create_revision: int, revision: int) -> bool:
    """Whether a key of an etcd at `revision` was created in an earlier etcd."""
    return revision - create_revision > REVISION_JUMP // 2
