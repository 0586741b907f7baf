"""Parses the list of steps in a drill file."""

from collections.abc import Mapping
from typing import Final

from deploy.inputs import files, schema
from deploy.inputs.problems import Problems
from loadtest.drills.definition import aliases
from loadtest.drills.faults import Fault
from loadtest.drills.steps.base import Step
from loadtest.drills.steps.load import Steady

StepKinds = Mapping[str, type[Step | Fault]]
"""The classes of steps and faults, by their names in drill files."""

UNREADABLE_STEP: Final = Steady(1.0)
"""Stands in for an invalid step. It passes every check, and the step may have been a `steady`."""

_EXAMPLE_STEP: Final = '{ do = "kill", target = "leader" }'


def read_steps(
    key: str, raw: object, kinds: StepKinds, problems: Problems
) -> tuple[Step | Fault, ...]:
    """Parse a drill file's list of steps. Errors name the step's number."""
    if not isinstance(raw, list) or not raw:
        raise ValueError(f"expected e.g. method = [{_EXAMPLE_STEP}], or all `steps`")
    steps = []
    for number, each in enumerate(raw, start=1):
        step: Step | Fault = UNREADABLE_STEP
        with problems.catching(), files.naming(f"{key}, number {number}"):
            step = _read_step({"do": each} if isinstance(each, str) else each, kinds)
        steps.append(step)
    return tuple(steps)


def _read_step(raw: object, kinds: StepKinds) -> Step | Fault:
    """Convert one TOML table, such as `{do = "kill", ...}`, to a drill step or fault object."""
    if not isinstance(raw, dict) or not isinstance(raw.get("do"), str):
        raise ValueError(f"expected a step, such as {_EXAMPLE_STEP}")
    with files.naming("do"):
        name = aliases.parse_step_name(raw["do"], kinds)
    return schema.convert(raw | {"do": name}, kinds[name])
