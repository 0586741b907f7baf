"""The ranges that retrieval reference numbers (RRNs) skip, so that none is issued twice.

An RRN has nine hexadecimal digits for its entry's *serial*, and three for the command's position in
the entry. The serial is the log index plus the offset that the leader wrote into the entry.

A forced failover or a restore discards the end of a log, whose numbers are already on receipts.
A forced failover therefore raises the offset (N2), and a restore raises the index (N4). A new
ledger starts with an offset if an acquirer may know the numbers of an earlier one (N5).
"""

import re
from collections.abc import Sized
from typing import Final, Protocol

SERIAL_LIMIT: Final = 16**9
"""The first serial that does not fit into an RRN."""

FAILOVER_GAP: Final = 2**27
"""Serials skipped for each replica that a forced failover discards. It discards at least one."""

RESTORE_GAP: Final = 2**30
"""The least number of serials skipped by a restore. It also covers forced failovers that the backup
has not seen, if they discarded up to seven replicas."""

AGE_GAP_MAX: Final = 2**30
"""The most serials that a restore skips for the age of its source, at one per millisecond."""

CLOCK_SPAN: Final = 2**33
"""The range in which a new ledger's start follows the clock: 99 days, at a serial per ms."""

OFFSET_FORMAT: Final = 5
"""The first log format whose entries carry an offset."""


class Numbering(Protocol):
    """The part of a cluster's configuration that determines its reference numbers."""

    @property
    def reference_base(self) -> int: ...

    @property
    def given_up(self) -> Sized: ...

    @property
    def log_format(self) -> int: ...


def failover_offset(discarded_replicas: int, log_format: int = OFFSET_FORMAT) -> int:
    """Return the amount added to receipt reference numbers so that a failover reuses none.

    It grows with each forced failover.

    `discarded_replicas` is the size of the configuration's `given_up` set.
    That set only grows, and does so in the transaction that commits a forced failover. No crash can
    therefore separate the failover from its skip.
    """
    return discarded_replicas * FAILOVER_GAP if log_format >= OFFSET_FORMAT else 0


def reference_offset(configuration: Numbering | None) -> int:
    """Return what a cluster with this configuration adds to a log index to get its serial (N1)."""
    if configuration is None or configuration.log_format < OFFSET_FORMAT:
        return 0
    return configuration.reference_base + failover_offset(len(configuration.given_up))


def restore_index(highest_serial: int, age_ms: int = 0) -> int:
    """Return the log index at which a restored cluster starts, so receipt numbers stay unique.

    `highest_serial` is the highest known to be used, and `age_ms` the age of the restore's source.
    The age separates two restores that know nothing of each other: the later one starts higher by
    the time between them, in which the earlier one wrote less than one entry per millisecond.
    """
    return highest_serial + RESTORE_GAP + min(max(age_ms, 0), AGE_GAP_MAX)


def new_ledger_base(highest_serial: int, now_ms: int) -> int:
    """Return the serial above which a new ledger starts, so that it avoids earlier ledgers' (N5).

    `highest_serial` is the highest known to be used. The clock separates ledgers that know nothing
    of each other, because no ledger uses a serial every millisecond. Raises `ValueError`.
    """
    base = highest_serial + RESTORE_GAP + now_ms % CLOCK_SPAN
    if highest_serial + 2 * RESTORE_GAP + CLOCK_SPAN > SERIAL_LIMIT:
        raise ValueError(f"too few reference numbers are left above {highest_serial:09X}000")
    return base


def serial_of(rrn: str) -> int:
    """Return the number in the first 9 hex digits of a receipt's 12-digit reference number.

    Raises `ValueError`.
    """
    if not re.fullmatch(r"[0-9A-Fa-f]{12}", rrn):
        raise ValueError(f"a reference number has 12 hexadecimal digits, not {rrn!r}")
    return int(rrn[:9], 16)
