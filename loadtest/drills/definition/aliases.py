"""The drills and faults that the names of review scenarios and alarms stand for."""

from collections.abc import Iterable
from typing import Final

from deploy.inputs.values import InputError, UnknownValueError, did_you_mean, parse_choice, quote

_LIKELY_STEPS: Final = {"wait": "hold", "sleep": "hold", "freeze": "pause", "restart": "heal"}
"""What a wrong guess means, where the most similar spelling would mislead."""

SCENARIO_DRILLS: Final = {
    "leader": "leader-crash",
    "follower": "follower-crash",
    "switch": "switch-down",
    "standby": "intersite-cut",
    "site": "site-loss",
    "site-fleet": "site-loss-fleet",
    "leader-hangs": "leader-pause",
    "leader-vanishes": "leader-isolated",
    "site-hangs": "site-pause",
    "site-vanishes": "site-isolated",
    "leader-during-maintenance": "crash-during-maintenance",
    "leader-during-standby-outage": "crash-during-standby-outage",
    "site-during-standby-outage": "site-lost-during-standby-outage",
}
"""The built-in drill that injects a scenario's faults, where their names differ."""

SCENARIOS_WITHOUT_DRILL: Final = (
    "steady",
    "site-during-maintenance",
    "witness",
    "site-without-witness",
    "standby-slow-disks",
)

ALARM_DRILLS: Final = {
    "clock-skew": "clock-wrong",
    "coordinator-down": "coordinator-lost",
    "disk-full": "leader-full-disk",
    "etcd-member-down": "etcd-member-crash",
    "etcd-unavailable": "etcd-away",
    "link-down": "intersite-cut",
    "link-lossy": "intersite-lossy",
    "link-one-way": "intersite-one-way",
    "link-slow": "intersite-slow",
    "overloaded": "overload",
    "slow-site": "site-slow-disks",
}
"""The built-in drill for the failure that an alarm is named after."""

DRILL_ALIASES: Final = SCENARIO_DRILLS | ALARM_DRILLS

FAULT_ALIASES: Final = {
    "clock-skew": "wrong-clock",
    "disk-full": "full-disk",
    "link-down": "cut",
    "link-lossy": "lossy",
    "link-slow": "slow",
    "switch-lossy": "lossy-switch",
}
"""The fault that an alarm or a scenario is named after."""


def scenario_of(name: str) -> str:
    """Return the scenario that injects the faults of the drill `name`, or else `name` itself."""
    return next((scenario for scenario, drill in SCENARIO_DRILLS.items() if drill == name), name)


def parse_step_name(text: str, steps: Iterable[str]) -> str:
    """Return the one of `steps` that `text` names, also by an alias. Raises `InputError`."""
    known = FAULT_ALIASES | {name: name for name in steps}
    try:
        return known[parse_choice(text, known)]
    except UnknownValueError as problem:
        hint = did_you_mean(_LIKELY_STEPS.get(text.lower(), text), known)
        raise InputError(f"unknown step {quote(text)}{hint}; see `kessai drill steps`") from problem
