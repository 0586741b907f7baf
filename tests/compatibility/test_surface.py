"""Every release's commands, options, RPCs, metrics, routes, file keys and Python names exist.

They also keep their defaults.
"""

import inspect
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from types import ModuleType

import click
import msgspec
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from deploy.cli.deprecated import RemovedOption
from deploy.state import PROJECT
from kessai import main
from kessai_wire import control_pb2
from tests.compatibility.releases import FIRST, RELEASES, lines
from tests.compatibility.surface import command_lines, key_lines, public_names, python_lines


@pytest.fixture(scope="module")
def current():
    """Return the lines that describe the current public interface."""
    command = [sys.executable, "-m", "tests.compatibility.surface", "--reexports"]
    return set(subprocess.check_output(command, cwd=PROJECT, text=True).splitlines())


def parse_signature(line):
    parameters = line.partition("(")[2].removesuffix(")").replace("=", "=None")
    return inspect.signature(eval(f"lambda {parameters}: None"))


def accepts_old_calls(old, new):
    """Whether every call that is valid for the signature `old` means the same for `new`."""
    for position, was in enumerate(old.parameters.values()):
        now = new.parameters.get(was.name)
        if now is None or now.kind not in (was.kind, now.POSITIONAL_OR_KEYWORD):
            return False
        if was.kind < was.KEYWORD_ONLY and list(new.parameters).index(was.name) != position:
            return False
    return required(new) <= required(old)


def required(signature):
    """Return the names of a signature's required parameters."""
    return {
        name
        for name, each in signature.parameters.items()
        if each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
    }


def breaks(released, current):
    """Return the released interface lines that the current interface no longer supports."""
    callables = {line.partition("(")[0]: line for line in current if re.match(r"python .*\(", line)}
    return {
        line
        for line in released - current
        if not (now := callables.get(line.partition("(")[0]))
        or "(" not in line
        or not accepts_old_calls(parse_signature(line), parse_signature(now))
    }


@pytest.mark.parametrize("release", RELEASES)
def test_public_interface_of_each_release_is_still_supported(release, current):
    broken = breaks(lines(release, "surface.txt") - lines(release, "removed.txt"), current)
    assert not broken, "\n".join(sorted(broken))


def test_defaults_of_the_last_release_whose_surface_lacks_them_are_unchanged(current):
    changed = lines("0.3.0", "defaults.txt") - lines("0.3.0", "removed.txt") - current
    assert not changed, "\n".join(sorted(changed))


def lines_with_default(rate):
    """Describe an option, a file's key and a function's argument that default to `rate`."""
    module = ModuleType("example")
    module.run = lambda rate=rate: None
    return {
        *command_lines(click.Command("run", params=[click.Option(["--rate"], default=rate)])),
        *key_lines("drill", msgspec.defstruct("Drill", [("rate", float, rate)])),
        *python_lines("m", module, ["run"]),
    }


def test_changed_default_is_a_break_but_an_equal_one_is_not():
    assert breaks(lines_with_default(300), lines_with_default(300.0)) == set()
    assert breaks(lines_with_default(300), lines_with_default(200)) == {
        "default option kessai --rate = 300",
        "default key drill.rate = 300",
        "default python m.run rate = 300",
    }


def test_the_projects_version_has_a_snapshot_exactly_if_the_changelog_has_released_it():
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text("utf-8"))["project"]
    headings = (PROJECT / "CHANGELOG.md").read_text("utf-8").splitlines()
    is_released = f"## {project['version']}" in headings
    assert (project["version"] in RELEASES) == is_released
    assert is_released or "## Unreleased" in headings


@pytest.mark.parametrize(
    ("now", "compatible"),
    [
        ("f(a, b=, c=)", True),
        ("f(a=, b=, *, c=)", True),
        ("g(a, b=)", False),
        ("f", False),
        ("f(a)", False),
        ("f(a, b)", False),
        ("f(x, b=)", False),
        ("f(a, c=, b=)", False),
        ("f(a, *, b=)", False),
        ("f(a, b=, *, c)", False),
    ],
)
def test_compatibility_check_detects_an_incompatible_function_signature(now, compatible):
    assert (not breaks({"python f(a, b=)"}, {f"python {now}"})) is compatible


def test_surface_lists_fields_parameters_and_exception_bases():
    @dataclass
    class Late(ValueError):
        __module__ = "loadtest.example"
        key: str
        attempts: int = 1

        def retry(self, node, /, wait_s=0.0, *, hedge): ...

    module = ModuleType("example")
    module.Late = Late
    assert set(python_lines("m", module, ["Late"])) == {
        "python m.Late(key, attempts=)",
        "python m.Late.key",
        "python m.Late.attempts",
        "python m.Late.retry(self, node, /, wait_s=, *, hedge)",
        "default python m.Late attempts = 1",
        "default python m.Late.retry wait_s = 0",
        "exception m.Late is ValueError",
        "exception m.Late is Exception",
    }


def test_name_is_public_only_if_it_was_released_or_is_listed_in_all():
    module = ModuleType("loadtest.drills.faults")
    vars(module).update(Fault=object, helper=object, Listed=object)
    assert public_names(module) == {"Fault"}
    module.__all__ = ["Listed"]
    assert public_names(module) == {"Fault", "Listed"}


def test_removed_field_numbers_are_reserved(current):
    file = FileDescriptorProto.FromString(control_pb2.DESCRIPTOR.serialized_pb)
    reserved = {
        (message.name, str(number))
        for message in file.message_type
        for span in message.reserved_range
        for number in range(span.start, span.end)
    }
    missing = "\n".join(lines(FIRST, "surface.txt") - current)
    removed = re.findall(r"field kessai\.control\.v1\.(\w+)\.\w+ = (\d+)", missing)
    renamed = ("HandoverReply", "SwitchSiteReply")
    assert ("NodeStatus", "11") in removed
    assert {each for each in removed if each[0] not in renamed} <= reserved


def removed_options(command):
    """Yield the removed CLI options that `command` and its subcommands still recognise."""
    yield from (each.opts[0] for each in command.params if isinstance(each, RemovedOption))
    for child in getattr(command, "commands", {}).values():
        yield from removed_options(child)


def test_the_upgrade_guide_names_everything_that_was_removed():
    guide = "".join(page.read_text("utf-8") for page in PROJECT.glob("docs/upgrading/*.md"))
    removed = {line for release in RELEASES for line in lines(release, "removed.txt")}
    names = {re.split(r"[ .]", re.split(r" =|\(", line)[0])[-1] for line in removed}
    assert {*names, *removed_options(main)} <= set(re.findall(r"[\w-]+", guide))


def test_surface_has_the_defaults_of_a_system_file(current):
    assert "default python loadtest.client.system.System timeout_s = 2" in current
