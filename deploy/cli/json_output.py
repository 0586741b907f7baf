"""The output of `--json` options."""

from __future__ import annotations

import click
import msgspec


def print_json(document: object) -> None:
    """Prints one indented JSON document; dataclasses and structs become objects."""
    click.echo(msgspec.json.format(msgspec.json.encode(document), indent=2))
