"""Decides whether PostgreSQL's settings let a commit survive a failover. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

import msgspec

from node.postgres.errors import DatabaseError
from node.settings import Postgres

_COUNTED: Final = re.compile(r"(?is)\s*(?:first|any)?\s*([0-9]{1,9})\s*\((.*)\)\s*")
_NAME: Final = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)')


class ServerSettings(msgspec.Struct, frozen=True):
    """The primary's settings that affect durability."""

    fsync: str
    full_page_writes: str
    synchronous_standby_names: str


def parse_standbys(setting: str) -> tuple[int, tuple[str, ...]]:
    """How many standbys a `synchronous_standby_names` value waits for, and the candidates."""
    counted = _COUNTED.fullmatch(setting)
    found = _NAME.findall(counted[2] if counted else setting)
    names = tuple(bare or quoted.replace('""', '"') for quoted, bare in found)
    return int(counted[1]) if counted else min(1, len(names)), names


def check_durability(server: ServerSettings, wanted: Postgres) -> None:
    """Raise a `DatabaseError` that names the first unsafe setting."""
    if wanted.durability == "provider":
        return
    for name, value in (("fsync", server.fsync), ("full_page_writes", server.full_page_writes)):
        if value != "on":
            raise DatabaseError(f"unsafe setting {name} = {value}: turn it on")
    if problem := _replication_problem(server.synchronous_standby_names, wanted.copies_min):
        setting = f"synchronous_standby_names = '{server.synchronous_standby_names}'"
        raise DatabaseError(f"unsafe setting {setting}: {problem}")


def missing_standbys(server: ServerSettings, reached: Iterable[str]) -> set[str]:
    """The synchronous standbys that a commit has not `reached`."""
    _, names = parse_standbys(server.synchronous_standby_names)
    return set(map(str.lower, names)).difference(map(str.lower, reached))


def _replication_problem(setting: str, copies_min: int) -> str:
    """If a commit can choose among standbys, promoting one does not fence the old primary."""
    awaited, names = parse_standbys(setting)
    if "*" in names:
        return "name each synchronous standby (Patroni sets * while it has none)"
    if awaited < len(names):
        return f"commits wait for {awaited} of {len(names)} standbys, but must wait for all"
    if len({name.lower() for name in names}) < copies_min - 1:
        return f"copies_min = {copies_min} requires it to name at least {copies_min - 1}"
    return ""
