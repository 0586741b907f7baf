"""Service windows (利用制限): scheduled periods in which some services are unavailable.

A control entry stores them in the ledger. Each entry is checked against its own timestamp (C3), so
all replicas agree regardless of their clocks. Times are Unix milliseconds.
"""

import enum
from collections.abc import Callable, Collection, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Annotated, Final

import msgspec

from kessai_wire.values import JST
from node.ledger.admission import ALWAYS, Admit, Answer, Refusal, RefusalKind
from node.ledger.commands import Command, Receipt, Service, Type, control_command, newest_format
from node.ledger.services import WORDINGS
from node.ledger.tables import WINDOWS_KEY, LedgerStorage, Table
from node.ledger.working_set import WorkingSet

_LAST_MS: Final = 253_402_300_799_999
_JST_OFFSET_MS: Final = JST.utcoffset(None) // timedelta(milliseconds=1)

Time = Annotated[int, msgspec.Meta(ge=0, le=_LAST_MS)]
Name = Annotated[str, msgspec.Meta(pattern="^[A-Za-z0-9-]{1,40}$")]


class Act(enum.StrEnum):
    """Operations that a service window can block.

    PAY excludes REVERSAL and ADVICE. WEB is the sales site, and needs log format 4.
    """

    PAY = "PAY"
    CLOSE = "CLOSE"
    INTERIM = "INTERIM"
    WEB = "WEB"


TERMINAL_ACTS: Final = (Act.PAY, Act.CLOSE, Act.INTERIM)


class Stop(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A restriction that blocks some operations from `start_ms` until its service window ends.

    Empty `services` means all. `passes` lists the terminal id prefixes exempt from this stop.
    """

    start_ms: Time
    acts: tuple[Act, ...]
    services: tuple[Service, ...] = ()
    passes: tuple[Name, ...] = ()


class Window(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A service window from `start_ms` (inclusive) to `end_ms` (exclusive).

    `reserve_ms` is the fallback start if it is postponed (予備日). `passes` lists exempt terminal
    id prefixes.
    """

    id: Name
    start_ms: Time
    end_ms: Time
    stops: tuple[Stop, ...]
    reserve_ms: Time = 0
    passes: tuple[Name, ...] = ()

    def is_open(self, at_ms: int) -> bool:
        """Whether this service window is in effect at the time `at_ms`."""
        return self.start_ms <= at_ms < self.end_ms

    def edges_ms(self) -> tuple[int, ...]:
        """Return this service window's start, the start of each later phase, and its end."""
        return (self.start_ms, *(stop.start_ms for stop in self.stops), self.end_ms)

    def blocks(self, act: Act, services: Collection[int], terminal: str, at_ms: int) -> bool:
        """Whether this service window blocks a terminal's operation for any of `services`."""
        if not self.is_open(at_ms) or terminal.startswith(self.passes):
            return False
        return any(
            act in stop.acts
            and at_ms >= stop.start_ms
            and not terminal.startswith(stop.passes)
            and not (services and stop.services and set(services).isdisjoint(stop.services))
            for stop in self.stops
        )


class Windows(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The cluster's schedule of service windows. Each change increments `revision`.

    `rolled_back` is set in the one revision that records a cutover's rollback. It is the window of
    the abandoned attempt, and needs log format 4.
    """

    revision: int = 0
    windows: tuple[Window, ...] = ()
    rolled_back: Window | msgspec.UnsetType = msgspec.UNSET

    def find(
        self, act: Act, services: Collection[int], terminal: str, at_ms: int
    ) -> tuple[Window, int] | None:
        """Return the service window that blocks an operation, and when the block ends."""
        first: Window | None = None
        while stopping := [
            each for each in self.windows if each.blocks(act, services, terminal, at_ms)
        ]:
            first = first or stopping[0]
            at_ms = max(each.end_ms for each in stopping)
        return (first, at_ms) if first else None

    def last_edge_ms(self, at_ms: int) -> int:
        """Return the latest service window boundary at or before `at_ms`, or 0 if none."""
        edges = (edge for each in self.windows for edge in each.edges_ms())
        return max((edge for edge in edges if edge <= at_ms), default=0)

    def open_at(self, at_ms: int) -> tuple[str, ...]:
        """Return the ids of the service windows that are active at `at_ms`."""
        return tuple(each.id for each in self.windows if each.is_open(at_ms))

    def refusal(self, wanted: Windows, at_ms: int, log_format: int = newest_format()) -> str:
        """Explain why a new maintenance schedule cannot replace this one, or return ""."""
        if wanted.revision != self.revision + 1:
            return f"revision {self.revision} is in force: the windows were changed concurrently"
        web = any(Act.WEB in stop.acts for each in wanted.windows for stop in each.stops)
        if log_format < 4 and (web or wanted.rolled_back is not msgspec.UNSET):
            what = "stopping WEB" if web else "a rollback notice"
            return f"{what} needs log format 4: run `kessai upgrade finish`"
        ids = [each.id for each in wanted.windows]
        if len(ids) > len(set(ids)):
            return "two windows have the same id"
        for each in wanted.windows:
            if not each.start_ms < each.end_ms or not each.stops:
                return f"{each.id}: a window must start before it ends and have at least one stop"
        after = {each.id: each for each in wanted.windows}
        for each in self.windows:
            now = after.get(each.id)
            if each.is_open(at_ms) and (
                now is None or msgspec.structs.replace(now, end_ms=each.end_ms) != each
            ):
                return f"{each.id} is active: it can only be ended or extended"
        return ""


class Revision(msgspec.Struct, frozen=True):
    """A row of table HISTORY: a schedule, and when it came into force."""

    at_ms: int
    schedule: Windows


decode_revision: Final = msgspec.json.Decoder(Revision).decode
_decode: Final = msgspec.json.Decoder(Windows).decode


def decode_windows(text: str | bytes) -> Windows:
    """Decode a service window schedule from JSON.

    Raises `msgspec.MsgspecError` saying what is wrong where.
    """
    return _decode(text)


def encode_windows(windows: Windows) -> bytes:
    """Encode the schedule as JSON, for the log, the ledger and the operator API."""
    return msgspec.json.encode(windows)


def read_schedule(rows: LedgerStorage) -> Windows:
    """Read the service window schedule from the ledger."""
    row = rows.get(Table.WINDOWS, (WINDOWS_KEY,)).get(WINDOWS_KEY)
    return Windows() if row is None else _decode(row)


def store_schedule(ledger: WorkingSet, command: Command) -> None:
    """Write a new maintenance schedule to the ledger, and add it to the schedule history.

    Notifiers use the history to catch up. It exists from log format 4 on.
    """
    text = command.memo.encode()
    ledger.storage.put(Table.WINDOWS, [(WINDOWS_KEY, text)])
    if ledger.log_format >= 4:
        row = b'{"at_ms":%d,"schedule":%b}' % (ledger.stamp_ms, text)
        ledger.storage.put(Table.HISTORY, [(command.key, row)])


def revision_key(revision: int) -> str:
    """Return the ledger key, `windows.N`, for revision N of the maintenance schedule."""
    return f"windows.{revision}"


def schedule_command(windows: Windows) -> Command:
    """Build the command that stores a service window schedule, keyed by its revision."""
    return control_command(revision_key(windows.revision), encode_windows(windows).decode())


def boundary_command(at_ms: int) -> Command:
    """Build the command that records in the log that a service window starts or ends.

    Only a correction returns to an earlier time, however slow the next leader's clock is.
    """
    return control_command(f"edge.{at_ms}", "")


def schedule_events(windows: Windows, key: str, *, changed: bool) -> Iterator[tuple[str, str]]:
    """Yield log events for a changed maintenance schedule, or a window that starts or ends.

    Each is a kind and a text. Call it after a control command is applied.
    """
    if changed:
        ids = " ".join(each.id for each in windows.windows)
        yield "windows", f"revision {windows.revision}: {ids}"
    edge_ms = int(key.partition(".")[2]) if key.startswith("edge.") else 0
    for each in windows.windows:
        if edge_ms in (each.start_ms, each.end_ms):
            yield "window", f"{each.id} {'begins' if edge_ms == each.start_ms else 'ends'}"
        elif each.is_open(edge_ms) and edge_ms in each.edges_ms():
            yield "window", f"{each.id} starts a scheduled stop"


def is_control_entry(receipts: Sequence[Receipt]) -> bool:
    """Whether these receipts come from an admin command, such as a schedule update.

    A control key has one dot. A terminal's key has three, whatever the terminal is called.
    """
    return len(receipts) == 1 and receipts[0].key.count(".") == 1


Contracts = Callable[[str], Collection[int]]
"""Looks up a merchant's contracts; empty if it is not registered."""

AdmitAt = Callable[[Sequence[Command], int], list[Answer]]
"""`Admit` with the batch's timestamp."""


def with_window_check(
    windows: Callable[[], Windows], admit: Admit, contracts: Contracts = lambda merchant: ()
) -> AdmitAt:
    """Extend a command pre-check to refuse what a service window blocks.

    Replays still get their receipt.
    """

    def admit_at(commands: Sequence[Command], stamp_ms: int) -> list[Answer]:
        """Pre-check commands, and refuse those that a service window blocks at that time."""
        answers, now = admit(commands), windows()
        if not now.open_at(stamp_ms):
            return answers
        return [
            answer
            if isinstance(answer, Receipt)
            else (_window_refusal(now, command, stamp_ms, contracts) or answer)
            for command, answer in zip(commands, answers, strict=True)
        ]

    return admit_at


def _window_refusal(
    windows: Windows, command: Command, stamp_ms: int, contracts: Contracts
) -> Refusal | None:
    """Return the refusal if a service window blocks this command, or else None."""
    if command.type == Type.CLOSE:
        held = contracts(command.merchant)
        return refuse_if_blocked(
            windows, Act.CLOSE, command.service, command.terminal, stamp_ms, held
        )
    if command.type in ALWAYS:
        return None
    return refuse_if_blocked(windows, Act.PAY, command.service, command.terminal, stamp_ms)


def refuse_if_blocked(
    windows: Windows,
    act: Act,
    service: int,
    terminal: str,
    at_ms: int,
    contracts: Collection[int] = (),
) -> Refusal | None:
    """Return a refusal if a service window blocks a terminal's operation, or else None.

    `service` 0 means all of a registered merchant's `contracts`, or else all services.
    """
    found = windows.find(act, (service,) if service else contracts, terminal, at_ms)
    if found is None:
        return None
    window, ends_ms = found
    ends = datetime.fromtimestamp(ends_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    # Capped, because a window may end late in the year 9999.
    ends_jst = datetime.fromtimestamp(min(ends_ms + _JST_OFFSET_MS, _LAST_MS) / 1000, UTC)
    name, name_ja = "the close of all services", "一括日計"
    fallback, fallback_ja = "retry after the service window", "再開後にもう一度操作してください"
    if service:
        wording = WORDINGS[Service(service)]
        name, name_ja = wording.name, wording.name_ja
        if act is Act.PAY:
            fallback, fallback_ja = wording.fallback, wording.fallback_ja
    return Refusal(
        RefusalKind.SERVICE_RESTRICTED,
        "",
        f"{name} is stopped until {ends_jst:%Y-%m-%d %H:%M:%S} JST ({window.id}): {fallback}. "
        f"{name_ja}は現在ご利用いただけません。{fallback_ja}。",
        facts=(
            ("window", window.id),
            ("ends_at", ends),
            ("fallback", fallback),
            ("fallback_ja", fallback_ja),
        ),
    )
