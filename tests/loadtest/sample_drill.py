"""Builds the sealed evidence of a leader-crash drill without running one.

The drill lasts twenty seconds. Histories and events count from 0, and node logs use Unix time.
The leader a1 is killed at 8.0 s, a2 settles from 9.2 s on, and a1 is back at 12.0 s.
"""

import json
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from deploy import topology
from loadtest.client import history_file
from loadtest.client.history import Header, Intent, Line, Mark, Result, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.drills.definition.drill import Drill, Thresholds
from loadtest.drills.faults.process import Kill
from loadtest.drills.steps.load import Steady
from loadtest.drills.steps.repair import Heal
from loadtest.drills.verdict import record
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.evidence import events
from loadtest.evidence.events import AnyEvent
from loadtest.runs.seal import EVENTS
from tests.loadtest.sample_evidence import generate_evidence

UNIX_AT_ZERO_MS: Final = 1_700_000_000_000
KILLED_MS: Final = 8_000.0
SETTLED_MS: Final = 9_200.0
BACK_MS: Final = 12_000.0
END_MS: Final = 20_000.0
_TURN_MS: Final = 100.0

DRILL: Final = Drill(
    title="The leader is killed",
    title_ja="リーダーの停止",
    about="A day that was <made up> for tests & nothing else.",
    steps=(Steady(4.0), Kill("leader"), Heal(), Steady(3.0)),
    thresholds=Thresholds(longest_gap_ms=1500.0, new_leader=True, failed=0, unserved=0),
    topology="one-site-3node",
    name="leader-crash",
)

_EVENTS: Final = (
    events.LeaderObserved("a1", 1, at_ms=1_000.0),
    events.Steady(300.0, at_ms=2_000.0),
    events.Injected(0, "kill", ("a1",), "leader", at_ms=KILLED_MS),
    events.Healed(0, "a1", at_ms=BACK_MS),
    events.Admitted("a1/d", 1, at_ms=12_400.0),
    events.Steady(300.0, at_ms=14_000.0),
    events.LeaderObserved("a2", 2, at_ms=END_MS - 1.0),
)
_LOG_ENTRIES: Final[tuple[tuple[int, str, str, dict[str, int | str]], ...]] = (
    (-900, "a1", "serving", {"epoch": 1}),
    (8_600, "a2", "campaign", {"cause": "silent"}),
    (8_650, "a2", "takeover", {}),
    (8_700, "a2", "serving", {"epoch": 2}),
    (12_100, "a1", "started", {}),
    (22_000, "a2", "handover", {"to": "a3"}),
    (22_010, "a3", "takeover", {}),
    (22_020, "a3", "serving", {"epoch": 3}),
)


def write_sample_drill(folder: Path, drill: Drill = DRILL) -> Path:
    """Write, evaluate and seal the sample drill's evidence, and return its folder."""
    seal(write_unsealed(folder), drill)
    return folder


def write_unsealed(folder: Path) -> Path:
    """Write the sample drill's evidence without a verdict, and return its folder."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in _unsealed_files().items():
        (folder / name).write_bytes(content)
    return folder


@cache
def _unsealed_files() -> dict[str, bytes]:
    with TemporaryDirectory() as folder:
        _generate(Path(folder))
        return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def _generate(folder: Path) -> None:
    generated = generate_evidence(seed=7, terminals=4, actions=200)
    generated.history[:] = [_scale_times(line) for line in generated.history]
    generated.history += [Mark("load began", 0.0), Mark("arrivals stopped", END_MS)]
    generated.write(folder)
    add_events(folder, *_EVENTS)
    for at_ms, node, kind, facts in _LOG_ENTRIES:
        line = {"at_ms": UNIX_AT_ZERO_MS + at_ms, "node": node, "event": kind, "facts": facts}
        with (folder / f"log-{node}.txt").open("a") as file:
            file.write(json.dumps(line) + "\nnot a line of the journal\n")


def add_events(folder: Path, *more: AnyEvent) -> None:
    with (folder / EVENTS).open("ab") as file:
        file.writelines(msgspec.json.encode(event) + b"\n" for event in more)


def seal(folder: Path, drill: Drill = DRILL) -> None:
    """Compute the verdict from the folder's files, and seal it."""
    target = drill.changed(topology.find(drill.topology))
    record.begin(folder, drill, target)
    record.seal(
        folder,
        drill,
        target,
        evaluate_folder(folder, drill.thresholds),
        command="kessai drill run leader-crash --seed 7",
        started_at="2026-11-23T20:00:00+09:00",
        seed=7,
    )


def add_timeouts(folder: Path, count: int = 3) -> None:
    """Add a history of requests that timed out while there was no leader."""
    history = history_file.read(sorted(folder.glob("history-*.ndjson")))
    with Recorder(folder / "history-unheard.ndjson") as recorder:
        for number in range(count):
            intent = history.intents[number]
            at_ms = KILLED_MS + 10.0 * number
            call_id = f"unheard/{number}"
            recorder.write(Intent(call_id, intent.key, at_ms, at_ms, intent.request, True))
            attempt = (at_ms, at_ms, at_ms + 600.0, 3, "town")
            recorder.write(ResultRecord(call_id, intent.key, Result.UNKNOWN, *attempt))


def _scale_times(line: Line) -> Line:
    """Convert a line's turn number to milliseconds, and delay responses during the outage."""
    match line:
        case Header():
            return msgspec.structs.replace(line, rate=40.0, terminals=4)
        case Intent():
            at_ms = line.intended_ms * _TURN_MS
            return msgspec.structs.replace(line, intended_ms=at_ms, written_ms=at_ms)
        case ResultRecord():
            at_ms = line.intended_ms * _TURN_MS
            heard_ms = at_ms + 30.0
            if KILLED_MS <= heard_ms < SETTLED_MS:
                heard_ms = SETTLED_MS
            return msgspec.structs.replace(
                line, intended_ms=at_ms, sent_ms=at_ms, heard_ms=heard_ms
            )
    return line
