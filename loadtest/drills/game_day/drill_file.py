"""Writes a generated drill as an ordinary drill file."""

from pathlib import Path
from typing import Any

import msgspec
import tomlkit

from loadtest.drills.definition.drill import Drill, DrillError
from loadtest.drills.steps.load import Steady


def format_drill(drill: Drill) -> str:
    """Return the drill as TOML, with one step per line and a blank line after each round."""
    settings = _omit_defaults(drill)
    for key in ("name", "is_built_in", "steps"):  # a drill is named after its file
        settings.pop(key, None)
    lines = [f"{key} = {_format_value(value)}" for key, value in settings.items()]
    lines.append("steps = [")
    for step in drill.steps:
        keys = {"do": step.__struct_config__.tag, **_omit_defaults(step)}
        lines.append(f"  {_format_value(keys)}," + ("\n" if isinstance(step, Steady) else ""))
    return "\n".join(lines).rstrip() + "\n]\n"


def save_drill(drill: Drill, path: Path) -> None:
    """Write the drill to `path`. Raises `DrillError` rather than replace a different file."""
    content = format_drill(drill).encode()
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.exists() and path.read_bytes() != content:
            raise DrillError(f"{path} exists and is not this drill: choose another --out")
        path.write_bytes(content)
    except OSError as problem:
        raise DrillError(f"cannot write {path}: {problem.strerror}") from problem


def _omit_defaults(table: msgspec.Struct) -> dict[str, Any]:
    """Return the fields that differ from their defaults, also in nested tables."""
    return {
        field.name: _omit_defaults(value)
        if isinstance(value, msgspec.Struct)
        else msgspec.to_builtins(value)
        for field in msgspec.structs.fields(table)
        if (value := getattr(table, field.name)) != field.default
    }


def _format_value(value: Any) -> str:
    """Format a value as TOML on one line."""
    if isinstance(value, dict):
        pairs = ", ".join(f"{key} = {_format_value(each)}" for key, each in value.items())
        return f"{{ {pairs} }}"
    return str(tomlkit.item(value).as_string())
