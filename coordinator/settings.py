"""Reads and validates the JSON settings file of a node or coordinator."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, TypeVar

import msgspec

from coordinator.addresses import join_address, split_address

Positive = Annotated[int, msgspec.Meta(ge=1)]
Settings = TypeVar("Settings", bound=msgspec.Struct)


class SettingsError(ValueError):
    """A settings file that cannot be used; the message names the file and the key."""


def read(path: Path, of: type[Settings]) -> Settings:
    """The settings in this file. Raises `SettingsError` saying what is wrong and where."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=of)
    except OSError as problem:
        raise SettingsError(f"{path}: cannot be read: {problem.strerror}") from problem
    except msgspec.MsgspecError as problem:
        raise SettingsError(f"{path}: {problem}") from problem


def dump(settings: msgspec.Struct) -> bytes:
    """The JSON that `read` reads."""
    return msgspec.json.format(msgspec.json.encode(settings), indent=2)


def path_addresses(address: str, paths: Iterable[str]) -> tuple[str, ...]:
    """`address`, followed by the same port at each other IP address of a multi-homed host."""
    return (address, *(join_address(path, split_address(address)[1]) for path in paths))
