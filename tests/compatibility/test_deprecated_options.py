"""Aliases and removed options."""

import click
import pytest
from click.testing import CliRunner

from deploy.cli.deprecated import alias_option, removed_option


@click.command()
@alias_option("--peak", "rate")
@click.option("--rate", type=int, default=5)
@click.option("--watch", is_flag=True)
@alias_option("--continuous", "watch", is_flag=True)
@removed_option("--away", "run a drill")
@removed_option("--front", "use --mode", is_flag=True)
def command(rate, watch):
    click.echo(repr((rate, watch)))


@pytest.mark.parametrize(
    ("arguments", "values"),
    [("", (5, False)), ("--rate 7 --watch", (7, True)), ("--peak 7 --continuous", (7, True))],
)
def test_deprecated_option_alias_sets_the_parameter_of_its_replacement(arguments, values):
    assert CliRunner().invoke(command, arguments).output == f"{values}\n"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [("--rate x --away 0", "--away was removed: run a drill"), ("--front", "use --mode")],
)
def test_a_removed_option_prints_its_replacement(arguments, message):
    result = CliRunner().invoke(command, arguments)
    assert result.exit_code == 2
    assert message in result.stderr


def test_cli_help_hides_deprecated_options():
    words = CliRunner().invoke(command, "--help").output.split()
    assert [word for word in words if word.startswith("--")] == ["--rate", "--watch", "--help"]
