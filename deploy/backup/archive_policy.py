"""Who may set the ledger's retention policy, and the preview for an operator who does (A6)."""

import os
import shlex
from itertools import islice
from typing import Final

import msgspec

from deploy.backup import BackupError, PassSkipped
from deploy.backup.layout import Catalogue
from deploy.backup.source import ClusterSource
from deploy.plurals import count_of
from deploy.topology import Retention
from node.ledger.horizon import Horizon
from node.ledger.retention import Order
from node.ledger.retention_plan import ReadRange, limit_to_used_dates, old_records
from node.ledger.retention_policy import Policy

_BACKLOG_DATES: Final = 7

COUNTED_MAX: Final = 1_000_000
"""A preview stops counting at this many records."""


class Preview(msgspec.Struct, frozen=True):
    """What the next pass would do under a new policy.

    It takes the horizon to `horizon`, and deletes at most `records`. `is_idle`: the horizon is
    limited by the dates that terminals have used. `removed` records are in the archive already.
    """

    days: int
    target: str
    current_days: int | None
    current_target: str | None
    today: int
    current_horizon: int
    horizon: int
    is_idle: bool
    records: int
    removed: int


def set_command(target: str) -> str:
    """Name the operator's step in a message."""
    return f"`kessai backup archive set {shlex.quote(target)}`"


def _is_same_target(one: str, other: str) -> bool:
    """Whether two URLs or paths are equal once symbolic links are followed."""
    return os.path.realpath(one) == os.path.realpath(other)


def is_copy(found: Catalogue | None, target: str) -> bool:
    """Whether the catalogue in `target` was written in another one. 0.3.0 did not record where."""
    return bool(found and found.target and not _is_same_target(found.target, target))


def agree_policy(stored: Policy, wanted: Policy) -> Policy:
    """Return the policy for an archiver's orders. Raises `BackupError` if it needs an operator."""
    if not _is_same_target(wanted.target, stored.target):
        raise PassSkipped(
            f"the ledger's archive is in {stored.target}. To move it, copy its folder archive/ "
            f"here and run {set_command(wanted.target)}"
        )
    if wanted.days < stored.days:
        raise BackupError(
            f"the ledger keeps {count_of(stored.days, 'day')}, "
            f"but this topology says {wanted.days:,}: "
            f"correct it, or shorten the retention with {set_command(stored.target)}"
        )
    return Policy(wanted.days, stored.target)


def continues_archive(horizon: Horizon, found: Catalogue | None, days: int) -> bool:
    """Whether an archiver continues the work of a release that stored no policy.

    Its target must have the current archive. The ledger cannot tell a longer retention from a
    backlog, so it may hold only `_BACKLOG_DATES` more past dates than `days`.
    """
    is_current = found is not None and found.horizon >= horizon.date
    return is_current and horizon.retained_dates - 1 <= days + _BACKLOG_DATES


def is_archive_of(horizon: Horizon, found: Catalogue) -> bool:
    """Whether a catalogue is a ledger's, even if a restore or a move has changed its cluster id."""
    if horizon.archive:
        return horizon.archive.cluster_id == found.cluster_id
    if horizon.policy:  # it names this target, and the ledger may be from an earlier backup
        return found.horizon >= horizon.date and found.removed >= horizon.removed > 0
    return found.horizon == horizon.date and found.removed == horizon.removed > 0


def choose_horizon(read: ReadRange, horizon: Horizon, retention: Retention) -> tuple[int, bool]:
    """Return the date to archive up to, and whether the terminals' dates have limited it (A1).

    `horizon` must have noted the current date. Terminals need not follow a test calendar, and a
    ledger without a policy could not tell the status why its horizon waits.
    """
    wanted = horizon.highest_for(retention.days)
    if wanted <= horizon.date or retention.test_calendar or not horizon.policy:
        return max(horizon.date, wanted), False
    date = limit_to_used_dates(read, wanted, retention.calendar)
    return max(horizon.date, date), date < wanted


def preview(source: ClusterSource, retention: Retention, target: str) -> Preview:
    """Work out what a policy would delete, without storing it. Raises `BackupError`."""
    calendar = retention.calendar
    stamp_ms = source.retain(Order()).stamp_ms
    current = source.read_horizon()
    repaired = current.repair(retention.days, calendar, stamp_ms)
    noted = repaired.advance(retention.days, 0, calendar, stamp_ms)
    noted = msgspec.structs.replace(noted, policy=Policy(retention.days, target))
    date, is_idle = choose_horizon(source.read_range, noted, retention)
    records = old_records(source.read_range, calendar.horizon_at(date))
    return Preview(
        days=retention.days,
        target=target,
        current_days=current.policy.days if current.policy else None,
        current_target=current.policy.target if current.policy else None,
        today=calendar.date_at(stamp_ms),
        current_horizon=current.date,
        horizon=date,
        is_idle=is_idle,
        records=sum(1 for _ in islice(records, COUNTED_MAX)),
        removed=current.removed,
    )


def set_policy(source: ClusterSource, retention: Retention, target: str) -> None:
    """Store a policy with the operator's authority. Raises `BackupError`."""
    policy = Policy(retention.days, target)
    source.retain(Order(calendar=retention.calendar, policy=policy, is_confirmed=True))
