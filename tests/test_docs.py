"""What the documents say of modules, tests and commands is true, and links lead somewhere."""

from __future__ import annotations

import re
import shlex
import subprocess
from functools import cache
from pathlib import Path

import click
import pytest

from kessai import main

ROOT = Path(__file__).parent.parent
PROTOCOL = ROOT / "docs" / "protocol.md"
RULE_TABLES = ROOT / "docs" / "protocol-tests.md"
PATH = re.compile(r"^(?:node|coordinator|deploy|loadtest|proto|tests)/[\w/.]+$")
TEST = re.compile(r"^(?:test_|Test)\w+$")
ROW = re.compile(r"^\| (.+?) \| (.*?) \| (.*?) \|$", re.MULTILINE)
NOT_BUILT = "not built yet"
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
LINK = re.compile(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)")


def quoted(text: str) -> list[str]:
    return re.findall(r"`([^`\n]+)`", text)


@cache
def defined_tests() -> frozenset[str]:
    """Every test there is: functions, and the state machines' test cases."""
    names: set[str] = set()
    for path in (ROOT / "tests").rglob("*.py"):
        names |= set(
            re.findall(r"^ *(?:async )?def (test_\w+)|^(Test\w+) =", path.read_text(), re.MULTILINE)
        )
    return frozenset(name for pair in names for name in pair if name)


def rules(text: str) -> list[tuple[str, str, str]]:
    """The rows of the tables that tell where a rule lives."""
    return [
        (rule, where, tests)
        for rule, where, tests in ROW.findall(text)
        if "`test_" in tests or "`Test" in tests or tests == NOT_BUILT
    ]


def test_every_module_named_exists() -> None:
    paths = [
        name for name in quoted(PROTOCOL.read_text() + RULE_TABLES.read_text()) if PATH.match(name)
    ]
    assert len(paths) > 50
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_every_test_named_exists() -> None:
    tests = [
        name for name in quoted(PROTOCOL.read_text() + RULE_TABLES.read_text()) if TEST.match(name)
    ]
    assert len(tests) > 100
    assert [test for test in tests if test not in defined_tests()] == []


def test_every_rule_has_its_row_and_every_row_its_rule() -> None:
    text = PROTOCOL.read_text()
    stated = set(re.findall(r"^- \*\*([A-Z]\d+)\b", text, re.MULTILINE))
    listed = {rule.split()[0] for rule, _, _ in rules(RULE_TABLES.read_text())}
    assert len(stated) > 40
    assert stated - listed == set()
    assert {rule for rule in listed if re.fullmatch(r"[A-Z]\d+", rule)} - stated == set()


@pytest.mark.parametrize("rule", [r for r in rules(RULE_TABLES.read_text()) if "(!)" in r[0]])
def test_every_rule_that_must_be_kept_to_the_letter_has_a_test(rule: tuple[str, str, str]) -> None:
    number, where, tests = rule
    assert tests == NOT_BUILT or (quoted(where) and quoted(tests)), number


def anchors(page: Path) -> set[str]:
    """What links can name in a page: its headings, as GitHub writes them."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", each.lower()).replace(" ", "-") for each in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_leads_somewhere(page: Path) -> None:
    for path, anchor in LINK.findall(page.read_text()):
        target = (page.parent / path) if path else page
        assert target.exists(), path
        assert not anchor or anchor in anchors(target), f"{path}#{anchor}"


# --- commands -------------------------------------------------------------------------------------

BY_THE_SCRIPT = ("test", "soak", "check")  # the shell script `kessai` answers these itself
ENDS = re.compile(r"\s#|[|;&>]")  # where a shell's command ends


def commands(text: str) -> list[str]:
    """What follows `kessai` in every block of code and every code span, in order."""
    blocks = re.findall(r"^```\w*\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    lines = [line for block in blocks for line in block.splitlines()]
    prose = re.sub(r"^```\w*\n.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)
    lines += re.findall(r"`([^`\n]+)`", prose)
    found = [re.match(r"(?:\$ |watch |! )*(?:\./)?kessai (?=[a-z-])(.+)", line) for line in lines]
    return [each[1] for each in found if each]


def wrong(command: str) -> str:
    """Why click would not take this command; empty if it would."""
    without_shell = re.sub(r"\$\([^)]*\)", "x", command)
    words = shlex.split(ENDS.split(without_shell)[0])
    if words[0] in BY_THE_SCRIPT:
        return ""
    found: click.Command = main
    context = click.Context(main, info_name="kessai")
    while isinstance(found, click.Group) and not "".join(words).startswith("-"):
        if not words and found.invoke_without_command:
            break
        name = words.pop(0) if words else ""
        below = found.get_command(context, name)
        if below is None:
            return f"{context.command_path} has no command {name!r}"
        found = below
        context = click.Context(below, context, info_name=name, **below.context_settings)
    try:
        given, extra, _ = found.make_parser(context).parse_args(words)
        for parameter in found.params:
            value = given.get(parameter.name or "")
            if parameter.required and parameter.value_is_missing(value):
                return f"{context.command_path} needs {parameter.name}"
            if isinstance(parameter.type, click.Choice) and isinstance(value, str):
                parameter.type_cast_value(context, value)
    except click.UsageError as problem:
        return problem.format_message()
    return f"{context.command_path} takes no {extra}" if extra else ""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_command_exists(page: Path) -> None:
    named = dict.fromkeys(commands(page.read_text()))
    assert {command: wrong(command) for command in named if wrong(command)} == {}


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("stats", "has no command 'stats'"),
        ("status --jsn", "--jsn"),
        ("status now", "takes no"),
        ("logs", "NODE|node"),
        ("load --profile sometimes", "sometimes"),
    ],
)
def test_a_command_that_does_not_exist_is_found(command: str, why: str) -> None:
    assert commands(f"Run `kessai {command}`\n```sh\n$ kessai {command}\n```\n") == [command] * 2
    assert re.search(why, wrong(command))


def test_every_page_is_in_the_index() -> None:
    index = (ROOT / "docs" / "operations" / "README.md").read_text()
    pages = {page.name for page in (ROOT / "docs" / "operations").glob("*.md")} - {"README.md"}
    assert pages == set(re.findall(r"\]\(([\w-]+\.md)\)", index))


@pytest.mark.soak
def test_a_system_with_fewer_servers_is_compared(tmp_path: Path) -> None:
    section = (
        (ROOT / "docs" / "comparison.md").read_text().split("## Comparing your own topology\n")[1]
    )
    printed = re.findall(r"^```sh\n(.*?)^```", section, re.MULTILINE | re.DOTALL)[0]
    for name in ("kessai", "deploy"):
        (tmp_path / name).symlink_to(ROOT / name)
    done = subprocess.run(
        ["bash", "-c", printed], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1, done.stdout + done.stderr  # the smaller system fails a drill
    worse = done.stdout.split("Regressions")[1]
    assert "(site-lost-while-replacing): verdict Pass → Fail" in worse
    (page,) = tmp_path.glob("comparison-*.html")
    assert "Regressions" in page.read_text()
