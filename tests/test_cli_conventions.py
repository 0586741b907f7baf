"""The conventions of docs/cli.md, checked for every command."""

import json
import os
import re
import shlex
import subprocess
import sys

import click
import pytest

from deploy.state import PROJECT
from kessai import main
from loadtest.cli.guesses import GUESSES
from tests.compatibility.command_line import kessai

# These print a file, serve pages or run another program.
WITHOUT_JSON = {
    "backup archive export",
    "compose",
    "console",
    "docker",
    "drill new",
    "drill show",
    "etcdctl",
    "etcdutl",
    "lab clean",
    "logs",
    "merchants export",
    "notices serve",
    "sales serve",
    "status-page",
    "patronictl",
}


def visible(group=main, prefix=""):
    """Yield the full name and command object of every command that is not hidden."""
    for name, command in group.commands.items():
        if not command.hidden:
            yield prefix + name, command
            if isinstance(command, click.Group):
                yield from visible(command, f"{prefix}{name} ")


COMMANDS = dict(visible())
GROUPS = {name for name, command in COMMANDS.items() if isinstance(command, click.Group)}


@pytest.mark.parametrize("name", sorted((COMMANDS.keys() - GROUPS - WITHOUT_JSON) | {"bench"}))
def test_every_command_prints_usage_errors_as_json_with_the_json_option(name):
    result = kessai(*name.split(), "--json", "--bogus")
    error = json.loads(result.stdout)["error"]
    assert "--bogus" in error["message"]
    assert error["exit_code"] == result.exit_code != 0


@pytest.mark.parametrize("command", ["status", "load", "window list", "verify /nonexistent"])
def test_command_that_cannot_start_prints_a_json_error_and_exits_with_2(
    command, tmp_path, monkeypatch
):
    monkeypatch.setattr("deploy.cli.options.CLUSTERS", tmp_path)
    result = kessai(*command.split(), "--json")
    assert json.loads(result.stdout)["error"]["exit_code"] == result.exit_code == 2


@pytest.mark.parametrize("group", ["", *sorted(GROUPS)])
def test_help_has_a_complete_one_line_summary_of_every_command(group):
    text = kessai(*group.split(), "--help" if group else "--help-all").output
    for name, command in COMMANDS.get(group, main).commands.items():
        listed = re.search(rf"^  {name}  +[A-Z].*[^.]\.$", text, re.MULTILINE)
        assert bool(listed) != command.hidden, name


def test_help_starts_with_a_dozen_commands_and_says_how_to_list_all():
    commands, _, _ = kessai("--help").output.partition("Options:")
    names = re.findall(r"^  ([a-z-]+)  +[A-Z]", commands, re.MULTILINE)
    assert (names[0], len(names)) == ("demo", 12)
    assert "--help-all" in commands


def test_help_says_how_to_start_testing_your_own_system():
    assert re.search(r"drill new \S+\.py .*your own", kessai("--help").output)


def test_help_names_the_two_ways_to_compare_designs():
    assert re.search(r"(?s)demo --compare.*review --published", kessai("--help").output)


@pytest.mark.parametrize(
    ("guess", "real"),
    [
        ("failover", "site switch"),
        ("switchover --to b", "site switch"),
        ("site failover", "site switch"),
        ("restore", "backup restore"),
        ("kill a1", "stop"),
        ("start", "up"),
        ("fetch", "up --download-only"),
        ("lint", "validate"),
        ("list", "status"),
        ("history", "events"),
        ("run", "drill run"),
        ("version", "--version"),
        ("stauts", "status"),
    ],
)
def test_wrong_guess_is_a_usage_error_that_names_the_real_command(guess, real):
    result = kessai(*guess.split())
    assert result.exit_code == 2
    assert re.search(rf"[ ']{real}\b", result.stderr.partition("Error:")[2])


@pytest.mark.parametrize("guess", GUESSES)
def test_every_suggestion_exists_and_no_guess_does(guess):
    assert guess not in COMMANDS
    for suggestion in GUESSES[guess]:
        assert kessai(*suggestion.arguments.split(), "--help").exit_code == 0


@pytest.mark.parametrize(("word", "is_drill"), [("leader-crash", True), ("lsit", False)])
def test_word_after_drill_is_taken_for_a_drill_unless_it_resembles_a_command(word, is_drill):
    assert ("drill run NAME" in kessai("drill", word).stderr) == is_drill


def test_every_visible_option_has_help():
    assert not [
        f"{name} {option.opts[0]}"
        for name, command in COMMANDS.items()
        for option in command.params
        if isinstance(option, click.Option) and not (option.hidden or option.help)
    ]


def test_top_level_cli_help_imports_no_subcommand_module():
    code = "import kessai, sys; kessai.main(['--help'], standalone_mode=False); print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", code], cwd=PROJECT, text=True)
    modules = set(output.splitlines()[-1].split())
    assert "click" in modules
    assert not modules & {"grpc", "rich", "msgspec", "node"}
    assert {name for name in modules if "coordinator." in name} == {
        "coordinator.runtime",
        "coordinator.runtime.installation",
    }


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("variables", "command", "japanese"),
    [
        ({}, "drill list", False),
        ({}, "drill list --lang ja", True),
        ({"LANG": "ja_JP.UTF-8"}, "--help", True),
        ({"LANG": "ja_JP.UTF-8"}, "--lang en --help", False),
        ({"LANG": "ja_JP.UTF-8", "LC_ALL": "C"}, "--help", False),
        ({"KESSAI_LANG": "ja", "LC_ALL": "C"}, "--help", True),
    ],
)
def test_cli_output_language_follows_the_option_or_the_locale(
    variables, command, japanese, monkeypatch
):
    for name in ("KESSAI_LANG", "LC_ALL", "LC_MESSAGES", "LANG"):
        monkeypatch.setenv(name, variables.get(name, ""))
    assert ("リーダー" in kessai(*command.split()).output) is japanese


def test_validate_command_recognises_topology_drill_and_service_window_files(tmp_path):
    (tmp_path / "w.toml").write_text("window = []")
    files = (
        PROJECT / "deploy/topologies/renewed-3node.toml",
        PROJECT / "loadtest/drills/template.toml",
    )
    result = kessai("validate", *files, tmp_path / "w.toml", "--json")
    assert result.exit_code == 0
    assert [each["kind"] for each in json.loads(result.stdout)] == ["topology", "drill", "windows"]


@pytest.mark.parametrize("text", [None, "", "=", "cluster = 1", "[[window]]", "method = ['kil']"])
def test_validate_command_reports_an_invalid_file_and_checks_the_other_files(text, tmp_path):
    if text is not None:
        (tmp_path / "bad.toml").write_text(text)
    (tmp_path / "good.toml").write_text("window = []")
    result = kessai("validate", tmp_path / "bad.toml", tmp_path / "good.toml")
    assert result.exit_code == 1
    assert re.search(r"bad.toml: invalid: .+good.toml: valid", result.output, re.DOTALL)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("job_control", "asks"), [("-m", True), ("+m", False)])
def test_cli_is_not_interactive_when_a_shell_script_runs_it_on_a_tty(job_control, asks):
    code = "from deploy.cli.actions import is_interactive; exit(10 + is_interactive())"
    script = f"set {job_control}; {shlex.join([sys.executable, '-c', code])}; exit $?"
    primary, secondary = os.openpty()
    with open(primary, "rb"), open(secondary, "rb") as terminal:
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        status = subprocess.call(["setsid", "-cw", "bash", "-c", script], cwd=PROJECT, **streams)
    assert status == 10 + asks
