"""The `--json` option. With it, standard output holds only JSON and the rest goes to stderr."""

from collections.abc import Callable
from functools import partial
from typing import Final

import click
import msgspec

from deploy.cli.root_group import HAS_PRINTED_JSON

json_option: Final = click.option(
    "--json", "as_json", is_flag=True, help="Print JSON; other output goes to stderr."
)


def print_json(document: object) -> None:
    """Prints one indented JSON document; dataclasses and structs become objects."""
    click.echo(msgspec.json.format(msgspec.json.encode(document), indent=2))
    if context := click.get_current_context(silent=True):
        context.meta[HAS_PRINTED_JSON] = True


def print_result(as_json: bool, document: object, *lines: str) -> None:
    """Prints a command's result, as JSON or as lines of text."""
    if as_json:
        print_json(document)
    elif lines:
        click.echo("\n".join(lines))


def progress_printer(as_json: bool) -> Callable[[str], None]:
    """Returns a function that prints a progress line without disturbing JSON output."""
    return partial(click.echo, err=as_json)
