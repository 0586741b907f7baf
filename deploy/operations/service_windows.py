"""Reads files of service windows (利用制限), applies them and formats their notices."""

from collections.abc import Callable, Collection
from datetime import date, datetime, time, timedelta
from pathlib import Path
from typing import Annotated, Final

import msgspec

from deploy.bilingual import BilingualText
from deploy.clusters import ClusterError, patience
from deploy.clusters.node_client import Control
from deploy.inputs import files, schema
from deploy.inputs.values import InputError
from deploy.japan_time import local
from kessai_wire import control_pb2
from kessai_wire.values import JST
from node.ledger.commands import Service
from node.ledger.services import WORDINGS
from node.ledger.windows import Act, Stop, Window, Windows, decode_windows, encode_windows

Name = Annotated[
    str,
    msgspec.Meta(
        pattern="^[A-Za-z0-9-]{1,40}$",
        description='1 to 40 ASCII letters, digits and hyphens in quotes, such as "night-1"',
    ),
]


class FileStop(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One `stop` entry of a window file: the operations and services to suspend.

    `from` is a time of day; the default is the start of the window.
    """

    what: tuple[Act, ...]
    services: tuple[schema.ServiceName, ...] | None = None
    passes: tuple[Name, ...] = ()
    since: time | None = msgspec.field(default=None, name="from")


class FileWindow(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One service window as written in a window file's `[[window]]` table."""

    id: Name
    start: datetime
    end: datetime
    stop: tuple[FileStop, ...]
    reserve: date | None = None
    passes: tuple[Name, ...] = ()


class WindowFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A window file. An empty file (`None`) is a mistake; `window = []` is deliberate."""

    window: tuple[FileWindow, ...] | None = None


def read(path: Path, revision: int, in_force: Collection[Window] = ()) -> Windows:
    """Parse and validate a TOML file of service windows, and return the schedule.

    The schedule gets the number `revision`. Raises `ClusterError`.
    A window that differs from one `in_force` only in its end is not checked again: an earlier
    release may have accepted it, and while it is open nothing else about it can be changed.
    """
    windows: dict[str, Window] = {}
    try:
        tables = files.load(path, WindowFile).window
        if tables is None:
            raise InputError(f"{path}: has no [[window]]; to remove all windows, write window = []")
        for table in tables:
            with files.naming(f"{path}: {table.id}"):
                if table.id in windows:
                    raise InputError("two windows have this id")
                window = windows[table.id] = _window_from_table(table)
                if all(
                    msgspec.structs.replace(each, end_ms=window.end_ms) != window
                    for each in in_force
                ):
                    _check_window_table(table)
    except InputError as problem:
        raise ClusterError(str(problem)) from problem
    return Windows(revision, tuple(windows.values()))


def _check_window_table(table: FileWindow) -> None:
    """Raise `InputError` if a service window's table in the TOML file is invalid or ambiguous."""
    if not table.stop or not all(stop.what for stop in table.stop):
        raise InputError('stop: expected something to stop, such as [{ what = ["PAY"] }]')
    if any(stop.services == () and set(stop.what) != {Act.WEB} for stop in table.stop):
        raise InputError("stop: services = [] may mean none or all; to stop all, omit the key")
    if any(Act.WEB in stop.what and stop.services for stop in table.stop):
        raise InputError('stop: WEB has no services; give it its own stop, { what = ["WEB"] }')
    if table.reserve and table.reserve < table.start.date():
        raise InputError(f"reserve: expected {table.start.date()} or later, not {table.reserve}")


def _window_from_table(table: FileWindow) -> Window:
    """Convert a table of the service window file to a `Window`. Raises `InputError`."""
    start_ms, end_ms = _epoch_ms(table.start), _epoch_ms(table.end)
    if end_ms <= start_ms:
        raise InputError(f"end: expected a time after {local(start_ms)}, not {local(end_ms)}")
    stops = []
    for stop in table.stop:
        from_ms = start_ms if stop.since is None else _epoch_ms(_next(table.start, stop.since))
        if from_ms >= end_ms:
            hours = f"{local(start_ms)} to {local(end_ms)}"
            raise InputError(f"from: expected a time within the window ({hours}), not {stop.since}")
        services = tuple(Service[name] for name in stop.services or ())
        stops.append(Stop(from_ms, stop.what, services, stop.passes))
    reserve_ms = 0
    if table.reserve:
        reserve_ms = _epoch_ms(datetime.combine(table.reserve, table.start.timetz()))
    return Window(table.id, start_ms, end_ms, tuple(stops), reserve_ms, table.passes)


def _next(after: datetime, clock: time) -> datetime:
    """Return the next occurrence of a time of day in Japan, at or after a given moment."""
    found = datetime.combine(after.date(), clock, JST)
    return found if found >= after else found + timedelta(days=1)


def _epoch_ms(moment: datetime) -> int:
    """Convert a datetime to Unix time in milliseconds."""
    return round(moment.timestamp() * 1000)


def order(
    control: Control,
    change: Callable[[Windows, int], tuple[Window, ...]],
    rolled_back: Window | None = None,
) -> control_pb2.WindowsReply:
    """Fetch the maintenance schedule, apply `change`, and send the result to the leader.

    `change` gets the current windows and the leader's time in ms.

    `rolled_back` records a cutover's rollback. Raises `ClusterError` if the change is rejected.
    """
    reply = control.windows()
    now = decode_windows(reply.windows)
    wanted = Windows(now.revision + 1, change(now, reply.now_ms), rolled_back or msgspec.UNSET)
    patience.begin_change()
    reply = control.replace_windows(encode_windows(wanted))
    if reply.refused:
        raise ClusterError(f"nothing is changed: {reply.refused}")
    return reply


ACT_NAMES: Final = {
    Act.PAY: BilingualText("payments", "決済"),
    Act.CLOSE: BilingualText("daily close", "日計"),
    Act.INTERIM: BilingualText("interim totals", "中間計"),
    Act.WEB: BilingualText("sales site", "売上照会サイト"),
}


def notice(window: Window) -> str:
    """Build the notice to merchants (お知らせ) of a service window, in Japanese and English."""
    japanese, english = ["【サービス利用制限のお知らせ】"], ["Services will be restricted"]
    for stop in window.stops:
        hours = f"{local(stop.start_ms)} – {local(window.end_ms)}"
        names = [WORDINGS[service] for service in stop.services]
        acts = [ACT_NAMES[act] for act in stop.acts]
        whose_ja = "・".join(each.name_ja for each in names) or "全サービス"
        whose = ", ".join(each.name for each in names) or "all services"
        japanese.append(f"{hours}  {whose_ja}: {'・'.join(ja for _, ja in acts)}は停止します。")
        english.append(f"{hours}  {whose}: no {', '.join(en for en, _ in acts)}.")
        if Act.PAY in stop.acts:
            for each in names:
                japanese.append(f"  {each.name_ja}: {each.fallback_ja}。")
                english.append(f"  {each.name}: {each.fallback}.")
    if window.reserve_ms:
        japanese.append(f"予備日: {local(window.reserve_ms)}")
        english.append(f"Reserve date: {local(window.reserve_ms)}")
    return "\n".join([*japanese, "", *english])


def postponed(window: Window) -> Window:
    """Return a copy of a service window shifted to its prearranged alternative date.

    Raises `ClusterError` if it has none.
    """
    if not window.reserve_ms:
        raise ClusterError(f"{window.id} has no reserve date")
    later_ms = window.reserve_ms - window.start_ms
    stops = [
        msgspec.structs.replace(stop, start_ms=stop.start_ms + later_ms) for stop in window.stops
    ]
    return msgspec.structs.replace(
        window,
        start_ms=window.reserve_ms,
        end_ms=window.end_ms + later_ms,
        stops=tuple(stops),
        reserve_ms=0,
    )
