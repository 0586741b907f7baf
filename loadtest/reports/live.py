"""The live page of a running drill, built by tailing its evidence directory.

A recorded run of the same drill on the other system is shown on the same time axis. The two never
run concurrently.
"""

import os
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from deploy.bilingual import BilingualText, same
from deploy.clusters.cluster_status import strip_disk_ids
from deploy.state import STATE
from deploy.topology import Topology
from deploy.web.charts import steps, top_of
from loadtest.client.history import SETTLED, Intent, Line, Result, ResultRecord
from loadtest.drills.control.run_lock import RunStatus, run_status
from loadtest.drills.definition.drill import Drill
from loadtest.drills.faults import Fault
from loadtest.drills.steps.base import describe_step
from loadtest.drills.verdict import record
from loadtest.drills.verdict.result import Row, RunResult
from loadtest.evidence.bundle import EvidenceError
from loadtest.evidence.downtime import longest_downtime
from loadtest.evidence.events import (
    ENDED,
    AnyEvent,
    CheckFailed,
    Healed,
    Injected,
    Noted,
    OperatorCommand,
    Stopped,
    sentence,
)
from loadtest.evidence.payments import Payment, is_new_payment
from loadtest.evidence.ruling import Ruling
from loadtest.reports.build import TERMINATING_FAULTS, faults, hit
from loadtest.reports.words import fault_label, filled, word

PATH: Final = "/drill"

_BEFORE_S: Final = -4.0
_AFTER_S: Final = (16.0, 40.0, 90.0, 240.0, 600.0)
_BINS: Final = 100
_SHOWN: Final = 12
_OLD: Final = "legacy-2node"
_STEPS: Final[dict[str, BilingualText]] = {
    "steady": BilingualText("Steady load", "定常負荷"),
    "hold": BilingualText("Wait", "観察"),
    "operators": BilingualText("Operator response", "運用者の対応"),
    "services": BilingualText("All seven services", "全 7 サービス"),
    "heal": BilingualText("Repair", "復旧"),
    "whole": BilingualText("All in sync", "全ノード同期"),
    "renewal": BilingualText("Service windows and notices", "利用制限と同報"),
    "cutover": BilingualText("Cutover", "切替"),
}


@dataclass(slots=True)
class Recording:
    """Incrementally reads the evidence of a running or finished drill.

    `waiting` holds the ids of the requests without a response.
    """

    folder: Path
    drill: Drill
    topology: Topology
    settled_ms: list[float] = field(default_factory=list)
    payments: dict[str, Payment] = field(default_factory=dict)
    waiting: set[str] = field(default_factory=set)
    events: tuple[AnyEvent, ...] = ()
    verdict: RunResult | None = None
    _read: int = 0

    @classmethod
    def of(cls, folder: Path) -> Recording | None:
        """Open a drill's recorded files for the live page; None if they are not readable yet."""
        with suppress(EvidenceError):
            return cls(folder, record.read_drill(folder), record.read_topology(folder))
        return None

    def refresh(self) -> None:
        """Reload a drill's events and verdict, and read its new history lines."""
        with suppress(EvidenceError):
            self.topology = record.read_topology(self.folder)
            self.events = record.read_events(self.folder)
            self.verdict = record.read_verdict(self.folder)  # which is written last
        with suppress(OSError), (self.folder / "history-load.ndjson").open("rb") as file:
            file.seek(self._read)
            whole, end, _ = file.read().rpartition(b"\n")
            self._read += len(whole) + len(end)
            for line in whole.split(b"\n"):
                with suppress(msgspec.MsgspecError):
                    self._add_line(_decode(line))

    def _add_line(self, line: Line) -> None:
        """Mark a request as pending or finished, given one line of the request history."""
        if isinstance(line, Intent):
            self.waiting.add(line.ask)
            if is_new_payment(line):
                self.payments[line.ask] = Payment(line.intended_ms)
        if isinstance(line, ResultRecord) and line.result is not Result.UNKNOWN:
            self.waiting.discard(line.ask)
            if line.ask in self.payments:
                self.payments[line.ask] = Payment(line.intended_ms, line.heard_ms, line.result)
                if line.result in SETTLED:
                    self.settled_ms.append(line.heard_ms)

    @property
    def playing(self) -> RunStatus | None:
        """Return the drill's pid and current step while it is running, and otherwise None."""
        return run_status(self.folder)

    @property
    def fault_ms(self) -> float | None:
        """The time at which the drill injected its first fault."""
        return next((each.at_ms for each in self.events if isinstance(each, Injected)), None)

    def now_ms(self) -> float:
        """Return the current time for the live page, frozen once the drill has ended."""
        ended = next((each.at_ms for each in self.events if _is_final_event(each)), None)
        if ended is None and self.playing is not None:
            return time.monotonic() * 1000
        return ended or max(self.settled_ms, default=0.0)

    def silent(self) -> set[str]:
        """Return the names of the processes and sites that are now killed, stopped or paused."""
        away = [each for each in faults(self.events) if each.until_s is None]
        hurt = [each.who for each in away if each.kind in (*TERMINATING_FAULTS, "pause")]
        return {name for target in hurt for name in hit(target, self.topology)}


def _is_final_event(event: AnyEvent) -> bool:
    """Whether an event marks the end of the drill."""
    return isinstance(event, Stopped) or (isinstance(event, Noted) and event.what == ENDED)


_decode = msgspec.json.Decoder(Line).decode


class RecordingFinder:
    """Finds the running or latest drill, and a run on the other system to compare it with."""

    def __init__(self, kept: Path = STATE / "evidence") -> None:
        self._kept = kept
        self._open: dict[Path, Recording] = {}

    def look(self) -> tuple[Recording, ...]:
        """Return the newest drill run, plus the same drill's run on the other topology, if any.

        The two systems are the legacy one and its replacement. The second run may be absent.
        The old system comes first. The result is empty if no drill has run.
        """
        kept = self._kept.glob("[0-9]*-[0-9]*-*/" + record.TOPOLOGY)
        # Prefer a running drill to a newer one that has finished.
        folders = sorted(kept, key=_recency_key, reverse=True)
        newest = next(filter(None, (self._open_recording(each.parent) for each in folders)), None)
        if newest is None:
            return ()
        found = [newest]
        for path in folders:
            if not path.parent.name.endswith(f"-{newest.drill.name}"):
                continue
            other = self._open_recording(path.parent)
            if other is None or other.playing or other.drill.settled != newest.drill.settled:
                continue
            if _is_old_system(other) != _is_old_system(newest):
                found.append(other)
                break
        self._open = {each.folder: each for each in found}
        for each in found:
            each.refresh()
        return tuple(sorted(found, key=_is_old_system, reverse=True))

    def _open_recording(self, folder: Path) -> Recording | None:
        """Return a drill folder's cached recording, or open it; None if it is not readable yet."""
        return self._open.get(folder) or Recording.of(folder)


def _recency_key(topology: Path) -> tuple[bool, str]:
    """Return a sort key that puts a running drill last, and the others in time order."""
    return run_status(topology.parent) is not None, topology.parent.name


def _is_old_system(each: Recording) -> bool:
    """Whether a recording is of a drill on the legacy topology."""
    return each.drill.topology == _OLD


def page(found: Sequence[Recording]) -> dict[str, Any]:
    """Build the template context of the live page for a running or finished drill."""
    if not found:
        return {"d": None}
    playing = next((each for each in found if each.playing), None)
    main = playing or max(found, key=lambda each: each.folder.name)
    elapsed_s = _seconds_since_fault(main, main.now_ms())
    to_s = next((each for each in _AFTER_S if each >= elapsed_s), _AFTER_S[-1])
    return {
        "d": {
            "title": BilingualText(main.drill.title, main.drill.title_ja),
            "about": main.drill.about,
            "playing": playing.folder.name if playing else "",
            "clock": f"{max(0.0, elapsed_s):.1f}",
            "steps": list(_step_states(main)),
            "systems": _share_rate_scale(
                [_system_panel(each, to_s, elapsed_s if playing else None) for each in found]
            ),
            "axis": _axis_ticks(to_s),
            "rows": list(_verdict_rows(found)),
            "events": [_event_row(main, each) for each in reversed(main.events[-_SHOWN:])],
        }
    }


def _seconds_since_fault(each: Recording, at_ms: float) -> float:
    """Convert a timestamp to seconds since a drill's first fault; negative if none yet."""
    return (at_ms - each.fault_ms) / 1000 if each.fault_ms is not None else _BEFORE_S / 2


def _step_states(each: Recording) -> Iterator[tuple[BilingualText, str]]:
    """Yield each drill step's label and its progress, for the live page."""
    playing = each.playing
    given_up = any(isinstance(event, CheckFailed | Stopped) for event in each.events)
    now = playing.step if playing else 0 if given_up else len(each.drill.steps) + 1
    for number, step in enumerate(each.drill.steps, start=1):
        tag = str(step.__struct_config__.tag)
        words = _STEPS.get(tag, same(describe_step(step)))
        if isinstance(step, Fault):
            words = fault_label(tag, step.target)
        yield words, "done" if number < now else "now" if number == now else ""


def _system_panel(each: Recording, to_s: float, now_s: float | None) -> dict[str, Any]:
    """Build the template data for one system's panel on the live drill page.

    `now_s` cuts a recorded run off at the live run's position.
    """
    live, fault = each.playing is not None, each.fault_ms is not None
    end_ms = each.now_ms()
    origin_ms = each.fault_ms if each.fault_ms is not None else end_ms - _BEFORE_S * 500
    if now_s is not None:
        end_ms = min(end_ms, origin_ms + now_s * 1000)
    width_s = (to_s - _BEFORE_S) / _BINS
    bins = [0.0] * _BINS
    for at_ms in each.settled_ms:
        after_s = (at_ms - origin_ms) / 1000
        if _BEFORE_S <= after_s < to_s and at_ms < end_ms:
            bins[int((after_s - _BEFORE_S) / width_s)] += 1 / width_s
    gap_ms, from_ms = longest_downtime(
        each.payments.values(), origin_ms - 1000, max(end_ms, origin_ms)
    )
    gap_s, from_s = gap_ms / 1000, (from_ms - origin_ms) / 1000
    stopped = fault and gap_s > 1 and from_ms + gap_ms >= end_ms
    limit_ms = each.drill.thresholds.longest_gap_ms or 5000.0
    failed = each.verdict is not None and each.verdict.ruling is Ruling.FAIL
    count = f"{len(each.waiting):,}"
    return {
        "topology": each.drill.topology,
        "tone": "bad" if stopped or failed or gap_ms > limit_ms else "good" if fault else "",
        "gap": f"{gap_s:.1f}" if fault else "–",
        "state": BilingualText("downtime, ongoing", "決済停止中")
        if stopped
        else BilingualText("downtime", "決済停止"),
        "more": BilingualText(f"{count} payments waiting", f"待機中の取引 {count} 件")
        if live
        else same(""),
        "sites": [
            (site.name, [(n.name, "silent" if n.name in each.silent() else "") for n in site.nodes])
            for site in each.topology.sites
        ],
        "bins": _BINS,
        "rate": bins,
        "hole": (
            _axis_percent(max(from_s, _BEFORE_S), to_s),
            round(100 * gap_s / (to_s - _BEFORE_S), 2),
        )
        if fault and gap_s > 0.2
        else None,
        "moment": _axis_percent(0.0, to_s) if fault else None,
        "now": _axis_percent(now_s, to_s) if now_s is not None else None,
        "tape": BilingualText("live", "実施中")
        if live
        else BilingualText(
            f"recorded {_start_time_label(each)}", f"{_start_time_label(each)} の記録"
        ),
        "said": BilingualText(f"downtime {gap_s:.1f} s", f"決済停止 {gap_s:.1f} 秒"),
    }


def _share_rate_scale(systems: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Scale the systems' throughput charts to a common maximum."""
    top = top_of((each for system in systems for each in system["rate"]), 50)
    grid = [(0, f"{top:g}"), (50, f"{top / 2:g}"), (100, "0")]
    sides = ("before", "after") if len(systems) > 1 else ("alone",)
    return [
        {**each, "rate": steps(each["rate"], top), "grid": grid, "side": side}
        for each, side in zip(systems, sides, strict=True)
    ]


def _start_time_label(each: Recording) -> str:
    """Format a drill's start time, taken from its folder name, as `MM/DD HH:MM`."""
    day, clock, *_ = each.folder.name.split("-")
    return f"{day[4:6]}/{day[6:]} {clock[:2]}:{clock[2:4]}"


def _axis_percent(after_s: float, to_s: float) -> float:
    """Convert a time to a percentage position on the live page's time axis."""
    return round(100 * min(1.0, (after_s - _BEFORE_S) / (to_s - _BEFORE_S)), 2)


def _axis_ticks(to_s: float) -> list[tuple[float, str, str]]:
    """Return the position, label and text anchor of each tick on the time axis."""
    every = next(each for each in (2, 5, 10, 30, 60, 120) if to_s / each <= 10)
    marks = [
        (_axis_percent(at, to_s), f"+{at} s" if at else "0", "middle")
        for at in range(0, int(to_s) + 1, every)
    ]
    return [(at, words, "end" if at > 97 else anchor) for at, words, anchor in marks]


def _verdict_rows(
    found: Sequence[Recording],
) -> Iterator[tuple[BilingualText, str, list[tuple[str, BilingualText]]]]:
    """Yield the verdict table's rows: metric, threshold, and each system's value and class."""
    judged = [
        {row.what: row for row in each.verdict.rows if row.limit} if each.verdict else {}
        for each in found
    ]
    rows = {what: row for each in judged for what, row in each.items()}
    for what, row in rows.items():
        yield (
            BilingualText(row.label, row.what_ja),
            row.limit,
            [_verdict_cell(each.get(what)) for each in judged],
        )
    if rows:
        rulings = [each.verdict.ruling if each.verdict else None for each in found]
        yield word("verdict"), "", [_ruling_cell(each) for each in rulings]


_LATER: Final[tuple[str, BilingualText]] = ("quiet", BilingualText("pending", "終了後"))


def _verdict_cell(row: Row | None) -> tuple[str, BilingualText]:
    """Return the CSS class and text for a threshold's result, or a placeholder."""
    tones = {True: "good", False: "bad", None: "quiet"}
    return (tones[row.good], same(row.value)) if row else _LATER


def _ruling_cell(ruling: Ruling | None) -> tuple[str, BilingualText]:
    """Return the CSS class and text for the overall verdict, or a placeholder."""
    tones = {Ruling.PASS: "good", Ruling.FAIL: "bad", Ruling.INCONCLUSIVE: ""}
    return (tones[ruling], word(ruling)) if ruling else _LATER


def _event_row(each: Recording, event: AnyEvent) -> tuple[str, BilingualText]:
    """Return an event's time since the fault and its bilingual description."""
    at = f"{_seconds_since_fault(each, event.at_ms):+.1f}" if each.fault_ms is not None else "–"
    words = same(strip_disk_ids(sentence(event)))
    match event:
        case Injected(fault=kind, targets=targets):
            words = fault_label(kind, ", ".join(targets))
        case Healed(target=target):
            words = fault_label("healed", target)
        case OperatorCommand(command):
            words = filled("typed", command)
    return at, words


class StopHandler:
    """Handles the live page's Stop button by sending SIGINT to the drill.

    Each drill is signalled only once, because a second signal would interrupt its cleanup.
    """

    def __init__(self, kept: Path = STATE / "evidence") -> None:
        self._kept = kept
        self._signalled: set[str] = set()

    async def stop(self, request: Request) -> Response:
        """Stop the drill named in the request. Cross-origin requests are refused."""
        asked_by = request.headers.get("origin", "").partition("://")[2]
        if asked_by != request.headers.get("host"):
            return Response("cross-origin request refused", status_code=403)
        name = request.query_params.get("folder", "")
        playing = run_status(self._kept / Path(name).name)
        if playing is not None and name not in self._signalled:
            self._signalled.add(name)
            os.kill(playing.pid, signal.SIGINT)
        return RedirectResponse(PATH, status_code=303)
