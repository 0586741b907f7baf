"""Reads a drill file for a user's own system, and refuses what needs a Kessai cluster."""

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from deploy.inputs import files
from deploy.inputs.problems import Problems
from deploy.inputs.values import InputError, did_you_mean
from kessai_client.system import System
from loadtest.drills.definition.drill import (
    Drill,
    DrillError,
    Load,
    ShortForm,
    Thresholds,
    check_values,
    likely_mistakes,
    parse_readable,
)
from loadtest.drills.definition.mix import include_mix
from loadtest.drills.definition.step_list import UNREADABLE_STEP
from loadtest.drills.definition.thresholds import NEED_NO_STEP, OF_CLUSTERS, OF_LOAD_TESTS
from loadtest.drills.faults import Fault
from loadtest.drills.faults.command import Command
from loadtest.drills.old_drill_files import migrate
from loadtest.drills.steps.base import Step, describe_step
from loadtest.drills.steps.load import Hold, Rate, Steady
from loadtest.drills.steps.repair import Heal
from loadtest.evidence.charges import SystemFile
from loadtest.evidence.situations import Situation
from loadtest.own_system.drill.time_limits import fit_timeout
from loadtest.own_system.sending.capabilities import check_mix, choose_situations, parse_situations

SystemStep = Steady | Hold | Rate | Heal
"""The steps that take only a `LoadContext`."""

_NEEDS_CLUSTER: Final = "needs a Kessai cluster, and cannot be used with --system"
_KEYS: Final = {"title", "title_ja", "about", "longest_s", "load", "thresholds", "prometheus"}
_STEP_KEYS: Final = {"steps", "method", "steady_s", "hold_s"}
_LOAD_KEYS: Final = {
    *("rate", "terminals", "constant", "connections", "mix"),
    *("provoke_percent", "only", "skip"),
}
_THRESHOLD_KEYS: Final = {
    *(NEED_NO_STEP - OF_CLUSTERS),
    *("by_type", "resumed_ms", "p50_ratio", "p50_after_ms", "strict", *OF_LOAD_TESTS),
}


def is_for_system(path: Path) -> bool:
    """Whether a drill file has a `command` fault or provokes situations. False if invalid."""
    try:
        raw = files.read_toml(path)
    except InputError:
        return False
    if isinstance(table := raw.get("load"), dict) and table.get("provoke_percent"):
        return True
    steps = raw.get("method", raw.get("steps"))
    return isinstance(steps, list) and any(
        isinstance(step, dict) and step.get("do") == "command" for step in steps
    )


def load(
    path: Path,
    system: str = "",
    faults: Collection[str] | None = None,
    recover_s: float = System.recover_s,
    warn: Callable[[str], None] = lambda text: None,
    operations: Collection[str] = (),
) -> Drill:
    """Read a drill for the `system` that has these `faults` and `recover_s`, if they are known.

    `operations` names those of its faults that have no repair. Raises `DrillError`.
    """
    try:
        raw = files.read_toml(path)
        with files.naming(path):
            raw = dict(migrate(raw))
            problems = Problems()
            include_mix(raw.get("load"), path.parent, warn, problems)
            drill = parse_readable(raw | {"name": path.stem}, problems, has_cluster=False)
            _check_steps(drill.steps, faults, operations, problems)
            _check_keys(raw, problems)
            with problems.catching():
                check_values(drill)
            for key, names in (("only", drill.load.only), ("skip", drill.load.skip)):
                with problems.catching(), files.naming(f"load.{key}"):
                    parse_situations(names or ())
            if drill.load.mix:
                with problems.catching(), files.naming("load.mix"):
                    check_mix(drill.load.mix)
            if "longest_s" not in raw:
                longest_s = fit_timeout(drill, recover_s, has_operations=bool(operations))
                drill = replace(drill, longest_s=longest_s)
            for conflict in likely_mistakes(drill):
                problems.add(conflict)
            problems.raise_if_any()
    except InputError as problem:
        raise DrillError(str(problem)) from problem
    return replace(drill, topology=system)


def list_provoked(drill: Drill, file: SystemFile) -> tuple[Situation, ...]:
    """Return the situations that a drill provokes on a system. Raises `InputError`."""
    load = drill.load
    return choose_situations(file, load.only or (), load.skip or ()) if load.provoke_percent else ()


def _check_keys(raw: Mapping[str, object], problems: Problems) -> None:
    """Add an error for each key that is valid in a drill, but has no effect without a cluster."""

    def check(table: object, prefix: str, valid: Collection[str], allowed: Collection[str]) -> None:
        """Check one table. A value that is no table has been reported already."""
        if isinstance(table, dict):
            for key in table:
                if key in valid and key not in allowed:
                    problems.add(f"{prefix}{key} {_NEEDS_CLUSTER}")

    check(raw, "", Drill.__struct_fields__ + ShortForm.__struct_fields__, _KEYS | _STEP_KEYS)
    check(raw.get("load"), "load.", Load.__struct_fields__, _LOAD_KEYS)
    check(raw.get("thresholds"), "thresholds.", Thresholds.__struct_fields__, _THRESHOLD_KEYS)


def _check_steps(
    steps: Sequence[Step | Fault],
    faults: Collection[str] | None,
    operations: Collection[str],
    problems: Problems,
) -> None:
    """Add an error for each step that cannot run, with one fault at a time."""
    active = ""
    is_order_known = all(step is not UNREADABLE_STEP for step in steps)
    for step in steps:
        if not isinstance(step, SystemStep | Command):
            example = '{ do = "command", target = "NAME" }'
            problems.add(f"{describe_step(step)} {_NEEDS_CLUSTER}; your faults are {example}")
        with problems.catching(), files.naming(describe_step(step)):
            match step:
                case Command(target=name) if faults is not None and name not in faults:
                    active = name
                    known = ", ".join(faults) or "none"
                    hint = did_you_mean(name, list(faults)) or f"; it has {known}"
                    raise ValueError(f"the system's file has no such fault{hint}")
                # Without the system's file, the earlier command may be a planned operation.
                case Command() if active and is_order_known and faults is not None:
                    raise ValueError(
                        f"{active} is still active; heal it first, or combine both in one fault"
                    )
                case Command(target=name):
                    active = "" if name in operations else name
                case Heal(target=name) if name in operations:
                    raise ValueError("it has no repair; undo it with another operation")
                case Heal(target=name) if name not in ("", active) and is_order_known:
                    raise ValueError("no such fault is active")
                case Heal():
                    active = ""
                case Rate(times=times) if times <= 0:
                    raise ValueError("times: expected a number above 0")
