"""docs/commands.md has the help of every command. Run this module to regenerate it."""

import inspect
import os
import re
import subprocess
import sys

import click
import pytest

from deploy.state import PROJECT
from loadtest.cli.main import SECTIONS, main
from loadtest.reports.markdown import Markers, escape_markdown, markdown

COMMAND = "python -m tests.test_command_reference"
PAGE = PROJECT / "docs/commands.md"
MARKERS = Markers(f"<!-- commands: made by `{COMMAND}` -->", "<!-- commands: end -->")
# For these options, `--help` shows a value that depends on the machine.
VARYING_DEFAULTS = {"kessai sim --jobs": "the number of cores"}
# The page describes these once. An option with another spelling or meaning keeps its own row.
COMMON_OPTIONS = {
    "--json": ("`--json`", "", "Print JSON; other output goes to stderr."),
    "--topology": (
        "`-t, --topology FILE OR NAME`",
        "the cluster that is up",
        "A topology file, built-in topology or cluster name.",
    ),
    "--yes": ("`-y, --yes`", "", "Do not ask for confirmation."),
    "--dry-run": ("`--dry-run`", "", "Check and print the change without making it."),
}
MARKUP = re.compile(r"(`[^`]+`|docs/[\w/.-]+\.md(?:#[\w-]+)?|(?<![\w-])--[a-z][\w-]*)")


def prose(text):
    """Convert help text to one line of Markdown, with options as code and pages as links."""
    parts = []
    for part in MARKUP.split(" ".join(text.split())):
        if not MARKUP.fullmatch(part):
            parts.append(escape_markdown(part))
        elif part.startswith("docs/"):
            parts.append(f"[{part}]({part.removeprefix('docs/')})")
        else:
            parts.append(f"`{part.strip('`')}`")
    return "".join(parts)


def paragraphs(text):
    """Yield the paragraphs of a help text. Click marks a preformatted one with a backspace."""
    for paragraph in inspect.cleandoc(text or "").partition("\f")[0].split("\n\n"):
        first, _, rest = paragraph.partition("\n")
        if first != "\b":
            yield prose(paragraph)
        elif "docs/" in rest:  # preformatted only to keep a path on one line
            yield from map(prose, rest.splitlines())
        else:
            yield f"```text\n{rest}\n```"


def option_row(option, context):
    """Return an option's spelling, default and meaning."""
    spelling, _ = option.get_help_record(context)
    extra = option.get_help_extra(context)
    meaning, default = option.help or "", extra.get("default", "")
    # Some options describe their default at the end of their help.
    if described := re.fullmatch(r"(.*)(?:\[default: (.*)\]|Default: ((?:[^.]|\.\w)*)\.)", meaning):
        meaning, default = described[1], described[2] or described[3]
    if isinstance(option.show_default, str):
        default = option.show_default
    default = VARYING_DEFAULTS.get(f"{context.command_path} {option.opts[0]}", default)
    if "range" in extra:
        meaning += f" Range: `{extra['range']}`."
    spelling = spelling.replace("|", " | ")  # so that a long list of choices can wrap
    return f"`{spelling}`", "required" if option.required else prose(default), prose(meaning)


def table(heads, rows):
    """Return a table, or "" without rows. Inside a code span, only a backslash escapes a pipe."""
    return "\n".join(markdown(heads, rows)).replace("&#124;", r"\|") if rows else ""


def name_common_option(row: tuple[str, str, str]) -> str:
    """Return a common option's name, with its default if that differs; "" for any other row."""
    spelling, default, meaning = row
    for name, (usual_spelling, usual_default, usual_meaning) in COMMON_OPTIONS.items():
        if (spelling, meaning) != (usual_spelling, usual_meaning):
            continue
        if default == usual_default:
            return f"`{name}`"
        return f"`{name}` (default: {default or 'none'})"
    return ""


def link(path):
    return f"[`{path.removeprefix('kessai ')}`](#{path.replace(' ', '-')})"


def subcommands(parent):
    """Yield a context for each visible command directly below `parent`, sorted by name."""
    for name, command in sorted(getattr(parent.command, "commands", {}).items()):
        if not command.hidden:
            yield click.Context(command, parent, info_name=name, **command.context_settings)


def section(context):
    """Yield the Markdown blocks of a command, and of the commands below it."""
    command, path = context.command, context.command_path
    yield f"{'#' * len(path.split())} {path}"
    yield f"```text\nUsage: {path} {' '.join(command.collect_usage_pieces(context))}\n```"
    yield from paragraphs(command.help)
    options = [
        option_row(option, context)
        for option in command.params
        if isinstance(option, click.Option) and not option.hidden and "--lang" not in option.opts
    ]
    own_options = [row for row in options if not name_common_option(row)]
    yield table(("option", "default", "meaning"), own_options)
    if common := [name for name in map(name_common_option, options) if name]:
        yield f"Common options: {', '.join(common)}."
    children = list(subcommands(context))
    rows = [(link(child.command_path), next(paragraphs(child.command.help))) for child in children]
    yield table(("command", "purpose"), rows)
    yield from paragraphs(command.epilog)
    for child in children:
        yield from section(child)


def reference():
    """Return the commands by subject, as `--help-all` lists them, and then a section for each."""
    root = click.Context(main, info_name="kessai", **main.context_settings)
    options = [option_row(option, root) for option in main.params]
    blocks = [
        table(("common option", "default", "meaning"), list(COMMON_OPTIONS.values())),
        table(("option of `kessai` itself", "default", "meaning"), options),
    ]
    for (title, _), entries in SECTIONS.items():
        rows = [(link(f"kessai {entry.name}"), prose(entry.summary)) for entry in entries]
        blocks += [f"**{title}**", table(("command", "purpose"), rows)]
    for context in subcommands(root):
        blocks += section(context)
    return "\n\n".join(filter(None, blocks)).splitlines()


def test_command_reference_matches_the_declarations():
    text = PAGE.read_text("utf-8")
    assert MARKERS.fill(text, reference()).splitlines() == text.splitlines(), f"run {COMMAND}"
    assert f"{PROJECT}/" not in text


@pytest.mark.soak(ci=True)
def test_command_reference_is_the_same_with_another_width_language_and_core_count():
    script = (
        "import os; os.sched_getaffinity = lambda pid: range(97)\n"
        "from tests.test_command_reference import reference\n"
        "print(ascii(reference()))"
    )
    environment = os.environ | {"COLUMNS": "40", "KESSAI_LANG": "ja", "LC_ALL": "C"}
    printed = subprocess.check_output([sys.executable, "-c", script], cwd=PROJECT, env=environment)
    assert printed.decode().strip() == ascii(reference())


def test_help_text_is_escaped_except_for_code_options_and_pages():
    assert prose("Use --to <a>\n or `b_*`: docs/cli.md#json.") == (
        r"Use `--to` \<a\> or `b_*`: [docs/cli.md#json](cli.md#json)."
    )


def test_common_option_is_only_named_unless_its_meaning_differs() -> None:
    spelling, default, meaning = COMMON_OPTIONS["--topology"]
    assert name_common_option((spelling, default, meaning)) == "`--topology`"
    assert name_common_option((spelling, "mine", meaning)) == "`--topology` (default: mine)"
    assert name_common_option((spelling, default, "The cluster to start.")) == ""


@pytest.mark.parametrize("name", COMMON_OPTIONS)
def test_each_common_option_is_taken_by_a_command(name: str) -> None:
    lines = PAGE.read_text("utf-8").splitlines()
    assert any(line.startswith("Common options:") and f"`{name}`" in line for line in lines)


if __name__ == "__main__":
    MARKERS.update(PAGE, reference())
