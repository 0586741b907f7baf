"""The manual lists every built-in drill and fault. Run this module to regenerate its tables."""

import inspect
import re
from collections import defaultdict

import pytest

from deploy.state import PROJECT
from deploy.topology import find
from loadtest.drills.definition.drill import catalogue, load
from loadtest.drills.faults import FAULTS, Fault
from loadtest.drills.targets import TargetKind, kind_of
from loadtest.reports.markdown import Markers, markdown

COMMAND = "python -m tests.loadtest.drills.test_manual"
PAGE = PROJECT / "docs/drill-files.md"


def code_spans(names):
    return ", ".join(f"`{name}`" for name in names)


def injected_faults(drill):
    """Return the kind of target and the name of each fault in a drill."""
    topology = find(drill.topology)
    return {
        (kind_of(target, topology), step.__struct_config__.tag)
        for step in drill.steps
        if isinstance(step, Fault)
        for target in step.targets
    }


def drill_table():
    """List each built-in drill under every fault that it injects."""
    drills = defaultdict(list)
    without_fault = []
    for drill in catalogue():
        faults = injected_faults(drill)
        for fault in faults:
            drills[fault].append(drill.name)
        if not faults:
            without_fault.append(drill.name)
    order = list(TargetKind)
    rows = [
        (kind.name.lower(), f"`{fault}`", code_spans(drills[kind, fault]))
        for kind, fault in sorted(drills, key=lambda each: (order.index(each[0]), each[1]))
    ]
    rows.append(("none", "other steps only", code_spans(without_fault)))
    return markdown(("target", "fault", "drills"), rows)


def fault_table():
    """Describe each fault with the first line of its docstring."""
    rows = [
        (
            f"`{name}`",
            ", ".join(kind.name.lower() for kind in fault.target_kinds) or "your own",
            inspect.getdoc(fault).splitlines()[0],
        )
        for name, fault in sorted(FAULTS.items())
    ]
    return markdown(("fault", "targets", "effect"), rows)


TABLES = {"drills": drill_table, "faults": fault_table}


def markers(name: str) -> Markers:
    return Markers(f"<!-- {name}: made by `{COMMAND}` -->", f"<!-- {name}: end -->")


@pytest.mark.parametrize("name", TABLES)
def test_table_in_the_manual_matches_the_code(name):
    text = PAGE.read_text("utf-8")
    assert markers(name).fill(text, TABLES[name]()) == text, f"run {COMMAND}"


def test_every_complete_example_of_a_drill_file_is_valid(tmp_path):
    text = PAGE.read_text("utf-8")
    examples = re.findall(r"```toml\n(title = .*?)```", text, re.DOTALL)
    assert examples
    file = tmp_path / "mine.toml"
    for example in examples:
        file.write_text(example, "utf-8")
        assert injected_faults(load(file))


if __name__ == "__main__":
    for name, table in TABLES.items():
        markers(name).update(PAGE, table())
