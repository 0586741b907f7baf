"""Reads the traffic mix that a drill file's `load` table holds or names."""

from collections.abc import Callable
from pathlib import Path

import msgspec

from deploy.inputs import files, schema
from deploy.inputs.problems import Problems
from deploy.inputs.tables.mapping import read_mapping
from loadtest.load.mix_file import parse_mix, read_mix


def include_mix(
    table: object, folder: Path, warn: Callable[[str], None], problems: Problems
) -> None:
    """Replace the file name or the table in `load.mix` with the traffic mix that it holds.

    `load.map` has the mapping rules for that file, and is removed. So is an invalid mix, so that
    the rest of the drill can still be checked.
    """
    if not (isinstance(table, dict) and "mix" in table):
        return
    given = table.pop("mix")
    with problems.catching():
        if isinstance(given, dict):
            table["mix"] = msgspec.to_builtins(parse_mix(given, "load.mix"))
            return
        rules = table.pop("map", [])
        name = schema.convert(given, str, "load.mix")
        rules = schema.convert(rules, list[str], "load.map")
        with files.naming("load.map"):
            mapping = read_mapping(rules, folder)
        mix = read_mix(files.resolve(name, folder), warn, mapping=mapping)
        table["mix"] = msgspec.to_builtins(mix)
