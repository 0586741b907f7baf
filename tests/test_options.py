"""Every command's options use the shared parsers of deploy/cli/params.py."""

import click
from click.testing import CliRunner

from kessai import main

BUILT_IN = {
    type(click.INT),
    type(click.FLOAT),
    click.IntRange,
    click.FloatRange,
    click.Choice,
    click.DateTime,
}


def parameter_types(command, path="kessai"):
    """Yield the name and click type of each parameter of `command` and its subcommands."""
    for parameter in command.params:
        yield f"{path} {parameter.opts[0]}", type(parameter.type)
    for name, child in getattr(command, "commands", {}).items():
        yield from parameter_types(child, f"{path} {name}")


def test_every_cli_option_uses_a_shared_parser_instead_of_a_built_in_type():
    types = dict(parameter_types(main))
    assert "kessai cutover rehearse --rate" in types
    assert [name for name, kind in types.items() if kind in BUILT_IN] == []


def test_a_console_port_out_of_range_is_a_usage_error():
    result = CliRunner().invoke(main, ["console", "--port", "75000"])
    assert result.exit_code == 2
    assert "65535" in result.output
