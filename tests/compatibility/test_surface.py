"""The names that the latest release's manual shows still exist."""

import re
import subprocess
import sys
import tomllib

import pytest

from deploy.state import PROJECT
from tests.compatibility.releases import FOLDER, LATEST
from tests.compatibility.surface import parse, python_names

SURFACE = FOLDER / LATEST / "surface.txt"
RELEASED = parse(SURFACE.read_text("utf-8"))
# The exceptions to the promise, in the same form.
REMOVED = parse("""\
command kessai acquirer reconcile: --strict
command kessai bundle: --python --servers-from
message control.NodeStatus: unrouted_services=191
table drill.load: headroom min_rate
table drill.thresholds: failover scale
""")


@pytest.fixture(scope="module")
def current():
    command = [sys.executable, "-m", "tests.compatibility.surface", SURFACE]
    return parse(subprocess.check_output(command, cwd=PROJECT, text=True))


def test_names_of_the_latest_release_still_exist(current):
    assert sorted(RELEASED - REMOVED - current) == []


def test_upgrade_page_has_every_name_that_is_gone(current):
    words = set(re.findall(r"[\w-]+", (PROJECT / "docs/upgrading.md").read_text("utf-8")))
    assert {name.partition("=")[0] for _, name in RELEASED - current} <= words


def test_field_numbers_that_were_ever_used_are_still_in_use_or_reserved(current):
    reserved = {(owner, number) for owner, number in RELEASED if owner.startswith("reserved ")}
    assert ("reserved control.NodeStatus", "11") in reserved
    for owner, field in RELEASED - current:
        if owner.startswith("message "):
            reserved.add((owner.replace("message", "reserved", 1), field.partition("=")[2]))
    assert reserved <= current


def test_class_lists_its_fields_methods_and_parameters_but_a_missing_name_lists_nothing():
    assert set(python_names("kessai_client", "RetryPolicy")) >= {
        ("import kessai_client", "RetryPolicy"),
        ("class kessai_client.RetryPolicy", "deadline_ms"),
        ("class kessai_client.RetryPolicy", "with_hedging"),
        ("def kessai_client.RetryPolicy.with_hedging", "enabled"),
    }
    assert not list(python_names("kessai_client", "NoSuchName"))


def test_latest_release_is_the_first_in_the_changelog():
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text("utf-8"))["project"]
    headings = re.findall(r"^## (.+)", (PROJECT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
    assert headings[0] in ("Unreleased", project["version"])
    assert next(each for each in headings if each != "Unreleased") == LATEST
