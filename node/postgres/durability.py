"""Decides whether PostgreSQL's settings let a commit survive a failover. No I/O."""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from node.postgres.errors import DatabaseError
from node.settings import Postgres

_COUNTED: Final = re.compile(r"(?is)\s*(?:first|any)?\s*([0-9]{1,9})\s*\((.*)\)\s*")
_NAME: Final = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)')
_DEFAULT_NAME: Final = re.compile(r"(?i)walreceiver|[0-9.]+/[^/]+")
"""PostgreSQL's default, and the `cluster_name` that Debian gives every server, such as 15/main."""


class ServerSettings(msgspec.Struct, frozen=True):
    """The primary's settings that affect durability."""

    fsync: str
    full_page_writes: str
    synchronous_standby_names: str


class Safeguards(msgspec.Struct, frozen=True):
    """The result of the statement `read_safeguards`. Their absence raises alarms.

    `unpromotable` names the replication connections that are not physical standbys.
    """

    data_checksums: str
    ignore_checksum_failure: str
    zero_damaged_pages: str
    synchronous_standby_names: str
    unpromotable: tuple[str, ...]

    def checksum_problem(self) -> str:
        """Describe a setting that lets PostgreSQL serve a damaged page, or return ""."""
        for name, safe in (
            ("data_checksums", "on"),
            ("ignore_checksum_failure", "off"),
            ("zero_damaged_pages", "off"),
        ):
            if (value := getattr(self, name)) != safe:
                return (
                    f"{name} = {value}, so a damaged page can change a balance or charge a retry "
                    f"twice: turn it {safe}"
                )
        return ""

    def standby_problem(self) -> str:
        """Return a warning if a synchronous standby is unpromotable or has a default name, else "".

        Promoting it might then lose payments.
        """
        _, names = parse_standbys(self.synchronous_standby_names)
        for name in names:
            if name.lower() in map(str.lower, self.unpromotable):
                return (
                    f"synchronous standby {name} is a WAL archiver or a logical subscriber, and "
                    "cannot be promoted: name a physical standby"
                )
            if _DEFAULT_NAME.fullmatch(name):
                return (
                    f"synchronous standby {name} has a default name, which another standby may "
                    "share: give each one its own application_name"
                )
        return ""


def parse_standbys(setting: str) -> tuple[int, tuple[str, ...]]:
    """Parse `synchronous_standby_names` into the number of standbys awaited and their names."""
    counted = _COUNTED.fullmatch(setting)
    found = _NAME.findall(counted[2] if counted else setting)
    names = tuple(bare or quoted.replace('""', '"') for quoted, bare in found)
    return int(counted[1]) if counted else min(1, len(names)), names


def check_durability(server: ServerSettings, wanted: Postgres) -> None:
    """Raise `DatabaseError` if a PostgreSQL fsync or replication setting could lose commits."""
    if wanted.durability == "provider":
        return
    for name, value in (("fsync", server.fsync), ("full_page_writes", server.full_page_writes)):
        if value != "on":
            raise DatabaseError(f"unsafe setting {name} = {value}: turn it on")
    if problem := _replication_problem(server.synchronous_standby_names, wanted.copies_min):
        setting = f"synchronous_standby_names = '{server.synchronous_standby_names}'"
        raise DatabaseError(f"unsafe setting {setting}: {problem}")


def check_standbys(server: ServerSettings, connected: Iterable[str], wanted: Postgres) -> None:
    """Raise `DatabaseError` unless each synchronous standby's name has exactly one connection.

    With none, a commit would hang while it holds its locks. With two, PostgreSQL waits for either,
    so promoting one does not fence the old primary.
    """
    if wanted.durability == "provider":
        return
    connections = Counter(map(str.lower, connected))
    for name in parse_standbys(server.synchronous_standby_names)[1]:
        if not (count := connections[name.lower()]):
            raise DatabaseError(
                f"synchronous standby {name} is not connected: start it, or correct "
                "synchronous_standby_names"
            )
        if count > 1:
            raise DatabaseError(
                f"{count} standbys are connected as {name}, so promoting one would not fence this "
                "primary: give each one its own application_name"
            )


def check_stats_access(server: ServerSettings, wanted: Postgres, *, is_granted: bool) -> None:
    """Raise `DatabaseError` if the role could not confirm a commit on the synchronous standbys.

    COMMIT alone is no proof: just after a promotion, it may not wait for them yet.
    """
    if wanted.durability == "checked" and server.synchronous_standby_names and not is_granted:
        raise DatabaseError(
            "this role cannot see whether the synchronous standbys have a payment: "
            "run GRANT pg_read_all_stats for the nodes' role"
        )


def missing_standbys(server: ServerSettings, reached: Iterable[str]) -> set[str]:
    """Return the names of the configured synchronous standbys that are not in `reached`."""
    _, names = parse_standbys(server.synchronous_standby_names)
    return set(map(str.lower, names)).difference(map(str.lower, reached))


def _replication_problem(setting: str, copies_min: int) -> str:
    """Explain why `synchronous_standby_names` would not survive a failover, or return "".

    If a commit can choose among standbys, promoting one does not fence the old primary.
    """
    awaited, names = parse_standbys(setting)
    if "*" in names:
        return "name each synchronous standby (Patroni sets * while it has none)"
    if awaited < len(names):
        return f"commits wait for {awaited} of {len(names)} standbys, but must wait for all"
    if len({name.lower() for name in names}) < copies_min - 1:
        return f"copies_min = {copies_min} requires it to name at least {copies_min - 1}"
    return ""
