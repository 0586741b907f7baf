"""The keys under `/kessai/<cluster>/` and the records in them, as canonical JSON.

Pure. Unknown fields in a record are ignored, so that a newer node may say more than an older one
understands; with a missing or mistyped field it is none.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Self

import msgspec

PROBE_KEY: Final = "KESSAI-PROBE.20000101.000001.0200"
"""An idempotency key that no terminal has: terminals' names are given out, and not this one."""

PROBE_HEADER: Final = ("kessai-probe", "1")
"""gRPC metadata that lets a coordinator's probe skip a node's admission queue."""


class RecordError(ValueError):
    """A name that cannot be part of a key."""


class Keys:
    """The key layout of one cluster. Raises `RecordError` for a name that would break it."""

    def __init__(self, cluster: str) -> None:
        self.prefix = f"/kessai/{_part(cluster)}/"
        """Everything of this cluster, and of no other."""
        self.configuration = f"{self.prefix}configuration"
        """Who counts (E1)."""
        self.leader = f"{self.prefix}leader"
        """Who leads, and since which epoch (E2)."""
        self.nodes = f"{self.prefix}nodes/"
        """The prefix of what nodes say of themselves."""
        self.revoked = f"{self.prefix}revoked/"
        """The prefix of `ROLE/NAME`, whose certificates given before a time count no more."""
        self.cutover = f"{self.prefix}cutover"
        """Where a change to a new system stands."""
        self.pause = f"{self.prefix}pause"
        """Exists while automatic site failover is paused."""
        self.events = f"{self.prefix}events/"
        """The prefix of the operators' records."""
        self.reports = f"{self.prefix}reports/"
        """The prefix of what each place has seen of the sites."""

    def event(self, at_ms: int, source: str, serial: str) -> str:
        """Where one event is written: keys sort by time, then source, then serial.

        Raises `RecordError` for a time below 0 and for names with a slash, or none.
        """
        if at_ms < 0:
            raise RecordError(f"not an event's time: {at_ms}")
        return f"{self.events}{at_ms:014d}.{_part(source)}.{_part(serial)}"

    def report(self, place: str) -> str:
        """Where `place` reports. Raises `RecordError` for a name with a slash, or none."""
        return self.reports + _part(place)

    def node(self, name: str) -> str:
        """Where node `name` publishes. Raises `RecordError` for a name with a slash, or none."""
        return self.nodes + _part(name)


def _part(name: str) -> str:
    """`name`, which may stand between two slashes of a key."""
    if not name or "/" in name:
        raise RecordError(f"a name must be non-empty and contain no slash: {name!r}")
    return name


def written(keys: Keys, key: str, value: bytes) -> tuple[str, int] | None:
    """Who wrote an event or a report, and when by its own wall clock; None for other records."""
    if key.startswith(keys.events):
        at_ms, _, rest = key.removeprefix(keys.events).partition(".")
        return (rest.rpartition(".")[0], int(at_ms)) if at_ms.isdecimal() else None
    report = ReportRecord.from_json(value) if key.startswith(keys.reports) else None
    return (report.source, report.at_ms) if report is not None else None


class Record(msgspec.Struct, frozen=True):
    """What is written under a key."""

    def to_json(self) -> bytes:
        """Canonical bytes for etcd."""
        return msgspec.json.encode(self, order="sorted")

    @classmethod
    def from_json(cls, data: bytes) -> Self | None:
        """The inverse of `to_json`; None for anything else."""
        try:
            return msgspec.json.decode(data, type=cls)
        except msgspec.MsgspecError:
            return None


class LeaderRecord(Record, frozen=True, omit_defaults=True):
    """The leader key: who holds it, where terminals find it, and which attempt won it.

    `epoch` is the key's `mod_revision`: known to whoever read it, so 0 inside etcd.
    """

    node: str
    disk: str
    site: str
    endpoint: str
    nonce: str
    epoch: int = 0

    def to_json(self) -> bytes:
        """Canonical bytes for etcd, without the epoch."""
        return Record.to_json(msgspec.structs.replace(self, epoch=0))


class NodeRecord(Record, frozen=True):
    """What a node says of itself under `nodes/`, for as long as it renews its lease.

    `terminals` and `peers` are `host:port`; `last_index` is the end of its log, 0 when empty.
    `log_format`: the newest format of log entries that it reads (E6).
    """

    node: str
    disk: str
    site: str
    terminals: str
    peers: str
    last_index: int
    health: str
    log_format: int = 1


class EventRecord(Record, frozen=True):
    """Something an operator wants to find again: a switch, a set change, an alarm, a consent.

    `at_ms` is the source's wall clock (Unix milliseconds); `site` the place it stands in; `kind` a
    short fixed word; `epoch` and `index` are 0 where they mean nothing; `why` is a sentence.
    """

    at_ms: int
    source: str
    site: str
    kind: str
    epoch: int
    index: int
    why: str


class PauseRecord(Record, frozen=True):
    """Who paused automatic site failover, when (Unix milliseconds) and why."""

    by: str
    at_ms: int
    reason: str = ""


class Reach(StrEnum):
    """How a node answers a terminal that asks it a real question."""

    SERVES = "serves"  # it leads, and proved it
    STALLS = "stalls"  # it leads or seems to, but proves nothing now: its write quorum is away
    ANSWERS = "answers"  # it sends the terminal elsewhere
    SILENT = "silent"  # refused, or nothing in time


class NodeSight(msgspec.Struct, frozen=True):
    """One node as seen from one place: how it answers, since when, and its own words for it."""

    node: str
    site: str
    reach: Reach
    for_ms: int
    reason: str = ""


class View(Record, frozen=True):
    """The sites as seen from one place; durations are by its own clock.

    `revision` is the configuration's. `unserved_ms`: for how long nobody in `active_site` has
    served a terminal; `awaited`: nobody there has since it became active, or since this place began
    to look. `failover_ms`: how long ago the active site changed while the former one had long
    served nobody, -1 where this place has seen no such change.
    """

    revision: int
    active_site: str
    unserved_ms: int
    awaited: bool
    failover_ms: int
    nodes: tuple[NodeSight, ...]


class ReportRecord(View, frozen=True):
    """What one place has seen, written over and over under `reports/`.

    `etcd` is the member in use; `at_ms` the wall clock, for people only: nothing is judged by it.
    """

    place: str
    source: str
    at_ms: int
    mode: str
    etcd: str
    says: str = ""
    proposal: str = ""
