"""Writes a default value as text that is the same on every machine and Python version."""

import dataclasses
import inspect
from collections.abc import Mapping, Set
from enum import Enum
from pathlib import PurePath

import msgspec

from deploy.state import PROJECT


def format_default(value):
    """Format a value. A record shows only the fields that differ from their own defaults."""
    match value:
        case Enum():
            return format_default(value.value)
        case float() if value.is_integer():
            return str(int(value))
        case None | int() | float() | bytes():
            return repr(value)
        case str() | PurePath():
            return repr(str(value).removeprefix(f"{PROJECT}/"))
        case Mapping():
            return format_default(list(value.items()))
        case Set():
            return f"[{', '.join(sorted(map(format_default, value)))}]"
        case tuple() | list():
            return f"[{', '.join(map(format_default, value))}]"
    if inspect.isroutine(value) or inspect.isclass(value):
        return value.__name__
    defaults = field_defaults(type(value))
    changed = (
        f"{field.name}={format_default(getattr(value, field.name))}"
        for field in _fields(type(value))
        if getattr(value, field.name) != defaults.get(field.name, msgspec.NODEFAULT)
    )
    return f"{type(value).__name__}({', '.join(changed)})"


def _fields(kind):
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.fields(kind)
    return dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()


def field_defaults(kind):
    """Return the defaults of a struct or dataclass by field name, with their factories called."""
    missing = (msgspec.NODEFAULT, dataclasses.MISSING)
    defaults = {}
    for field in _fields(kind):
        if field.default_factory not in missing:
            defaults[field.name] = field.default_factory()
        elif field.default not in missing:
            defaults[field.name] = field.default
    return defaults


def default_line(subject, value):
    return f"default {subject} = {format_default(value)}"
