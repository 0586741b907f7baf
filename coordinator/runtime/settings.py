"""Reads and validates the JSON settings file of a node or coordinator."""

from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Annotated, Final

import msgspec

from coordinator.runtime.addresses import join_address, split_address

Positive = Annotated[int, msgspec.Meta(ge=1)]

WILDCARDS: Final = ("0.0.0.0", "::")

struct_fields: Final = cache(msgspec.structs.fields)
"""The fields of a struct type. msgspec would evaluate its annotations again on every call."""


class SettingsError(ValueError):
    """A settings file that cannot be used; the message names the file and the key."""


def read[Settings: msgspec.Struct](path: Path, of: type[Settings]) -> Settings:
    """Parse a JSON settings file. Raises `SettingsError` with the file name and the cause."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=of)
    except OSError as problem:
        raise SettingsError(f"{path}: cannot be read: {problem.strerror}") from problem
    except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
        raise SettingsError(f"{path}: {problem}") from problem


def dump(settings: msgspec.Struct) -> bytes:
    """Serialise settings to the JSON that `read` accepts.

    Earlier releases reject unknown keys, so the fields that a struct lists in its class variable
    `OMIT_IF_DEFAULT` are written only when they are set.
    """
    return msgspec.json.format(msgspec.json.encode(_to_builtins(settings)), indent=2)


def _to_builtins(value: object) -> object:
    """Convert settings to dicts and lists, omitting unset and optional default fields."""
    if isinstance(value, tuple):
        return [_to_builtins(each) for each in value]
    if not isinstance(value, msgspec.Struct):
        return value
    optional = getattr(value, "OMIT_IF_DEFAULT", ())
    return {
        field.encode_name: _to_builtins(item)
        for field in struct_fields(type(value))
        if (item := getattr(value, field.name)) is not msgspec.UNSET
        and not (field.name in optional and item == field.default)
    }


def path_addresses(address: str, paths: Iterable[str]) -> tuple[str, ...]:
    """Return a host's main address, followed by the same port at each of its other IPs."""
    return (address, *(join_address(path, split_address(address)[1]) for path in paths))


def bind_addresses(address: str, paths: Iterable[str], listen: str) -> tuple[str, ...]:
    """Return the local addresses that a server must bind to serve its advertised address.

    `listen`, if set, replaces the host of `address`.
    """
    if listen:
        address = join_address(listen, split_address(address)[1])
    return path_addresses(address, () if listen in WILDCARDS else paths)
