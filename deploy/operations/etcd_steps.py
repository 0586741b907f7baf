"""Judges the replacement of one etcd version by another, on the same data (docs/etcd.md)."""

from typing import Final

from coordinator.runtime.installation import doc_path
from deploy.operations.etcd_versions import format_version, parse_version

_MINIMUM_BEFORE: Final[dict[tuple[int, ...], tuple[int, ...]]] = {
    (3, 6): (3, 5, 32),
    (3, 7): (3, 6, 11),
}
"""For each series, the release that its upgrade guide at etcd.io requires first."""

_LEARNER_RISK: Final = (
    "If `kessai site rejoin` ever ran on etcd 3.5.19 or earlier, 3.6 can refuse to start with "
    '"too many learner members"'
)


def step_error(old: str, new: str) -> str:
    """Explain why etcd `new` cannot take over the data of etcd `old`, or return ""."""
    before, after = parse_version(old)[:2], parse_version(new)[:2]
    if not before or not after or after in (before, (before[0], before[1] + 1)):
        return ""
    why = (
        f"going back to {format_version(after)} needs etcd's downgrade procedure"
        if after < before
        else "etcd is upgraded one minor version at a time"
    )
    return f"etcd {new} cannot replace {old}: {why} (see {doc_path('etcd.md')})"


def step_warning(old: str, new: str) -> str:
    """Warn if etcd `new` is older than `old`, or etcd advises against the step; else return ""."""
    before, after = parse_version(old), parse_version(new)
    if not before or not after:
        return ""
    if error := step_error(old, new):
        return f"Warning: {error}"
    if after < before:
        return f"Warning: etcd goes back from {old} to {new}, which may lack security fixes"
    minimum = _MINIMUM_BEFORE.get(after[:2])
    if minimum and before < minimum:
        least = format_version(minimum)
        text = f"Warning: etcd supports an upgrade to {new} only from {least} or later, not {old}"
        return f"{text}. {_LEARNER_RISK}" if after[:2] == (3, 6) else text
    return ""
