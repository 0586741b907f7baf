"""The `--map` option of every command that reads a table."""

from __future__ import annotations

from typing import Final

import click

from deploy.inputs.mapping import TableMapping, read_mapping
from deploy.inputs.values import InputError


def _parse_rules(_: click.Context, __: click.Parameter, rules: tuple[str, ...]) -> TableMapping:
    """Combine all uses of the option into one mapping."""
    try:
        return read_mapping(rules)
    except InputError as problem:
        raise click.BadParameter(str(problem)) from problem


map_option: Final = click.option(
    "--map",
    "mapping",
    metavar="RULE|FILE",
    multiple=True,
    callback=_parse_rules,
    help="Say what a table means, as in column.amount=HEADING, or give a TOML file of such rules. "
    "Repeatable; see docs/input.md.",
)
