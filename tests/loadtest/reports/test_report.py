"""The report model that is built from a drill's evidence."""

import re
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from deploy import topology
from deploy.bilingual import BilingualText
from loadtest.checkers import checkers
from loadtest.client.history import History
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict import record
from loadtest.evidence.events import (
    AnyEvent,
    DateEnded,
    Entry,
    Healed,
    Injected,
    LeaderObserved,
    OperatorCommand,
    RateChanged,
    Steady,
    Stopped,
)
from loadtest.evidence.ruling import Ruling
from loadtest.reports import build as builder
from loadtest.reports import live, page
from loadtest.reports.build import build, recoveries
from loadtest.reports.charts import lanes_of
from loadtest.reports.compare import compare
from loadtest.reports.model import (
    DowntimeEnd,
    DrillReport,
    FailoverStage,
    LeaderTerm,
    Span,
    Timeline,
)
from loadtest.reports.words import TABLE, fault_label
from tests.compatibility.releases import unpack
from tests.loadtest.drills.test_verdict import figures
from tests.loadtest.sample_drill import (
    BACK_MS,
    DRILL,
    KILLED_MS,
    add_events,
    add_timeouts,
    seal,
    write_sample_drill,
)

TWO_SITES = topology.find("renewed-3node")
PLACE = re.compile(r"\{\d?\}")
EMPTY_HISTORY = History((), (), (), (), ())


def entry(at_ms: float, who: str, event: str, **facts: int | str) -> Entry:
    return Entry(at_ms, event, facts=facts, node=who)


# --- the course -----------------------------------------------------------------------------------


def test_each_fault_target_has_a_span_from_injection_until_it_is_healed() -> None:
    """A drill report shows, for each affected process, when its fault began and ended."""
    found = builder.faults(
        [
            Injected(0, "kill", ("a1", "a2"), "follower", at_ms=1.0),
            Steady(300.0, at_ms=2.0),
            Healed(0, "a2", at_ms=3.0),
            Injected(2, "switch", ("site:b",), "standby-site", lasts=False, at_ms=4.0),
            Injected(3, "pause", ("a1",), "a1", at_ms=5.0),
            Healed(3, "a1", at_ms=5.5),
            Healed(0, "a1", at_ms=6.0),
            RateChanged(600.0, at_ms=7.0),
            DateEnded(20261124, at_ms=8.0),
        ]
    )
    assert found == (
        Span(1.0, 6.0, "kill", "a1"),
        Span(1.0, 3.0, "kill", "a2"),
        Span(4.0, 4.0, "switch", "site:b"),
        Span(5.0, 5.5, "pause", "a1"),
        Span(7.0, 7.0, "rate", "600"),
        Span(8.0, 8.0, "roll-over", "20261124"),
    )
    assert [fault_label(span.kind, span.who).en for span in found[3:]] == [
        "a1 paused",
        "load: 600 requests/s",
        "business date 20261124 begins",
    ]


GAP_FROM, GAP_TO = 10_000.0, 22_000.0


@pytest.mark.parametrize(
    ("healed_ms", "typed_ms", "stopped_ms", "ending"),
    [
        (30_000.0, None, 60_000.0, DowntimeEnd.ITSELF),
        (21_000.0, None, 60_000.0, DowntimeEnd.REPAIR),
        (30_000.0, 20_000.0, 60_000.0, DowntimeEnd.OPERATORS),
        (21_000.0, 20_000.0, 60_000.0, DowntimeEnd.REPAIR),  # the command did not help
        (12_000.0, 20_000.0, 60_000.0, DowntimeEnd.OPERATORS),  # the repair did not
        (12_000.0, None, 60_000.0, DowntimeEnd.ITSELF),
        (10_500.0, None, 60_000.0, DowntimeEnd.ITSELF),  # the healing itself made the gap
        (21_000.0, None, GAP_TO, DowntimeEnd.NEVER),
    ],
)
def test_drill_report_infers_what_ended_downtime_from_repair_and_operator_events(
    healed_ms: float, typed_ms: float | None, stopped_ms: float, ending: DowntimeEnd
) -> None:
    """A drill report says whether the cluster, a repair or an operator ended the downtime."""
    events: list[AnyEvent] = [
        Injected(0, "kill", ("a1",), at_ms=9_900.0),
        Healed(0, "a1", at_ms=healed_ms),
    ]
    if typed_ms is not None:
        events.append(OperatorCommand("kessai site switch --to b", at_ms=typed_ms))
    found = replace(
        figures(),
        longest_gap_at_ms=GAP_FROM,
        longest_gap_ms=GAP_TO - GAP_FROM,
        stopped_ms=stopped_ms,
    )
    assert builder.gap_ended(found, sorted(events, key=lambda event: event.at_ms)) is ending


def test_leader_term_ends_on_step_down_site_kill_or_next_election() -> None:
    """A drill report ends a node's time as leader when it resigns, is killed or is replaced."""
    log_entries = [
        entry(0.0, "a1", "serving", epoch=4),
        entry(50.0, "b1", "serving", epoch=7),
        entry(80.0, "b1", "follower"),
        entry(90.0, "a2", "serving", epoch=8),
    ]
    killed = [Span(20.0, None, "kill", "site:a")]
    assert builder.leader_terms(log_entries, killed, TWO_SITES) == (
        LeaderTerm(0.0, 20.0, "a1", 4),
        LeaderTerm(50.0, 80.0, "b1", 7),
        LeaderTerm(90.0, None, "a2", 8),
    )


def test_leader_elected_before_the_logs_begin_has_one_term() -> None:
    events = [Steady(50.0, at_ms=1.0), LeaderObserved("a1", 4, at_ms=5.0)]
    elections = [entry(1.0, "a1", "serving", epoch=4), entry(50.0, "b1", "serving", epoch=7)]
    killed = [Span(20.0, None, "kill", "site:a")]
    for log_entries in (elections, elections[1:]):
        assert builder.leader_terms(log_entries, killed, TWO_SITES, events) == (
            LeaderTerm(1.0, 20.0, "a1", 4),
            LeaderTerm(50.0, None, "b1", 7),
        )


def test_replication_modes_come_from_leader_logs_only_with_two_sites() -> None:
    """A drill report shows in-sync and degraded periods from logs, for two-site clusters only."""
    log_entries = [
        entry(10.0, "b1", "alarm", mode="degraded"),
        entry(30.0, "b1", "in-sync", mode="in sync"),
    ]
    kinds = [(span.from_s, span.kind) for span in builder.modes_in(log_entries, TWO_SITES)]
    assert kinds == [(0.0, "mode_in_sync"), (10.0, "mode_degraded"), (30.0, "mode_in_sync")]
    assert builder.modes_in(log_entries, topology.find("one-site-3node")) == ()
    log_entries.append(entry(50.0, "a1", "batches", mode="batches"))
    kinds = [
        (span.from_s, span.kind)
        for span in builder.modes_in(log_entries, topology.find("legacy-2node"))
    ]
    assert kinds[0] == (0.0, "mode_batches")
    assert kinds[-1] == (50.0, "mode_batches")


# --- recovery -------------------------------------------------------------------------------------


def test_site_failover_phases_are_timed_from_the_process_logs() -> None:
    log_entries = [
        entry(1_300.0, "cb", "unserved", patience_ms=1200),
        entry(1_310.0, "cw", "site-switch"),
        entry(1_400.0, "b1", "campaign", cause="no leader"),
        entry(1_410.0, "b1", "takeover"),
        entry(2_950.0, "b1", "set-change", evicted=3),
        entry(2_960.0, "b1", "serving", epoch=9),
    ]
    (found,) = recoveries([Span(0.0, None, "kill", "site:a")], log_entries, EMPTY_HISTORY)
    assert [(phase.stage, phase.after_ms) for phase in found.phases] == [
        (FailoverStage.NOTICED, 1_300.0),
        (FailoverStage.DECIDED, 1_310.0),
        (FailoverStage.WON, 1_410.0),
        (FailoverStage.RECOVERED, 2_960.0),
    ]


def test_planned_switchover_has_no_detection_phase() -> None:
    """A report's timeline of a planned site switchover has no failure detection step."""
    log_entries = [
        entry(5.0, "a1", "handover"),
        entry(20.0, "a1", "switch", to="b3"),
        entry(30.0, "b3", "campaign", cause="switch"),
        entry(40.0, "b3", "takeover"),
        entry(60.0, "b3", "serving", epoch=9),
    ]
    (found,) = recoveries([Span(0.0, 0.0, "switch", "site:b")], log_entries, EMPTY_HISTORY)
    assert [(phase.stage, phase.after_ms) for phase in found.phases] == [
        (FailoverStage.DECIDED, 20.0),
        (FailoverStage.WON, 40.0),
        (FailoverStage.RECOVERED, 60.0),
    ]


# --- the whole ------------------------------------------------------------------------------------


def test_report_contains_the_drills_verdict_title_and_outcome(drill_report: DrillReport) -> None:
    assert drill_report.ruling is Ruling.PASS
    assert drill_report.title == BilingualText("The leader is killed", "リーダーの停止")
    assert drill_report.outcome.gap_ms == pytest.approx(1_200.0)
    assert (
        drill_report.outcome.lost,
        drill_report.outcome.doubled,
        drill_report.outcome.unknown,
    ) == (0, 0, 0)
    assert "1.20 s" in drill_report.sentence.en
    assert "1.20 秒" in drill_report.sentence.ja
    assert drill_report.manifest.command == "kessai drill run leader-crash --seed 7"


def test_report_timeline_is_in_seconds_since_load_start(drill_report: DrillReport) -> None:
    timeline = drill_report.timeline
    assert timeline is not None
    assert timeline.faults == (Span(KILLED_MS / 1000.0, BACK_MS / 1000.0, "kill", "a1"),)
    assert timeline.reigns == (LeaderTerm(0.0, 8.0, "a1", 1), LeaderTerm(8.7, None, "a2", 2))
    assert [second.at_s for second in timeline.seconds] == list(range(20))
    before, quiet, after = (timeline.seconds[at_s] for at_s in (4, 8, 9))
    assert (quiet.settled, after.settled > 50) == (0, True)
    assert (before.p99_ms, quiet.p99_ms) == pytest.approx((30.0, 1_200.0))
    (recovery,) = drill_report.recoveries
    assert (recovery.at_s, recovery.kind, recovery.who) == (8.0, "kill", "a1")
    assert {phase.stage: phase.after_ms for phase in recovery.phases} == {
        FailoverStage.NOTICED: 600.0,
        FailoverStage.WON: 650.0,
        FailoverStage.RECOVERED: 700.0,
        FailoverStage.SETTLED: 1_200.0,
        FailoverStage.BACK: 1_230.0,
    }


def test_report_shows_timeouts_and_altered_evidence_files(tmp_path: Path) -> None:
    folder = write_sample_drill(tmp_path)
    add_timeouts(folder)
    seal(folder)
    told = build(record.read(folder), ["history-0.ndjson"])
    assert '<main class="altered">' in page.html(compare([told]))
    assert told.ruling is Ruling.FAIL
    assert "3 requests never got an answer" in told.sentence.en
    assert "3 件の要求" in told.sentence.ja
    assert told.figures is not None
    assert told.figures.failed == 3
    assert told.altered == ("history-0.ndjson",)


def test_every_report_text_exists_in_english_and_japanese() -> None:
    asked = (
        (name, BilingualText(*two))
        for name, each in checkers().items()
        for two in (each.question, each.how)
    )
    pairs = [*TABLE.items(), *asked]
    for name, words in pairs:
        assert words.en, name
        assert words.ja, name
        assert not any(ord(letter) > 0x2FFF for letter in words.en), name
        assert sorted(PLACE.findall(words.en)) == sorted(PLACE.findall(words.ja)), name
    assert fault_label("isolate", "site:a") == BilingualText(
        "site a cut off", "サイト a ネットワーク孤立"
    )


def test_report_of_an_incomplete_drill_gives_the_reason_without_a_timeline(tmp_path: Path) -> None:
    folder = write_sample_drill(tmp_path)
    document = msgspec.json.decode((folder / "verdict.json").read_bytes())
    document |= {"ruling": "inconclusive", "rows": [], "findings": [], "figures": None}
    document["course"]["unplayed"] = "nobody leads"
    (folder / "verdict.json").write_bytes(msgspec.json.encode(document))
    told = build(record.read(folder))
    assert told.timeline is None
    assert told.outcome.lost is None
    assert "nobody leads" in told.sentence.en


def test_live_page_shows_the_verdict_rows_of_a_finished_drill(tmp_path: Path) -> None:
    """The live web page shows a finished drill's verdict, lost payments and completed steps."""
    assert live.page(live.RecordingFinder(tmp_path).look()) == {"d": None}
    folder = write_sample_drill(tmp_path / "20261123-200000-leader-crash")
    (folder / "history-0.ndjson").rename(folder / "history-load.ndjson")
    told = live.page(live.RecordingFinder(tmp_path).look())["d"]
    (system,) = told["systems"]
    assert (system["gap"], system["tone"], told["playing"]) == ("1.2", "good", "")
    assert {state for _, state in told["steps"]} == {"done"}
    rows = {what.en: (limit, *answers) for what, limit, answers in told["rows"]}
    assert rows["lost payments (RPO)"] == ("0", ("good", BilingualText("0", "0")))
    assert rows["Verdict"] == ("", ("good", BilingualText("Pass", "合格")))


def test_live_page_does_not_show_a_threshold_without_a_verdict_as_missed(tmp_path: Path) -> None:
    folder = write_sample_drill(tmp_path / "20261123-200000-leader-crash")
    (folder / "history-0.ndjson").rename(folder / "history-load.ndjson")
    add_events(folder, Stopped("no such node", at_ms=15_000.0))
    seal(folder, msgspec.structs.replace(DRILL, thresholds=Thresholds(new_leader=False)))
    told = live.page(live.RecordingFinder(tmp_path).look())["d"]
    assert {tone for _, limit, ((tone, _),) in told["rows"] if limit} == {"good", "quiet"}


# --- beside each other ----------------------------------------------------------------------------


def test_comparison_groups_repeats_in_a_cell_and_topologies_in_columns(
    drill_report: DrillReport,
) -> None:
    """A report on several runs has a column per topology, and merges repeats of a drill."""
    comparison = compare([drill_report, drill_report])
    (line,) = comparison.lines
    (cell,) = line.cells
    assert (len(cell.reports), cell.passed, cell.ruling) == (2, 2, Ruling.PASS)
    both = compare([drill_report], ("legacy-2node", "one-site-3node"))
    assert [len(cell.reports) for cell in both.lines[0].cells] == [0, 1]
    assert both.reports == (drill_report,)
    assert DRILL.title == line.title.en


def test_timeline_labels_the_calibration_period(tmp_path):
    """A drill report's timeline shows the capacity measurement before the first fault."""
    timeline = build(record.read(unpack("a6be0eb", "evidence", tmp_path / "e"))).timeline
    bars = {bar.words.en: bar for lane in lanes_of(timeline) for bar in lane.bars}
    assert 0 < bars["calibration"].until_s < timeline.faults[0].from_s


@pytest.mark.parametrize(("repaired_s", "rows"), [(3, 2), (9, 1)])
def test_fault_gets_a_new_row_only_if_it_would_cover_a_label(repaired_s, rows):
    faults = (Span(0, repaired_s, "switch-down", "switch:a/1"), Span(9, 12, "kill", "a1"))
    _, *fault_lanes = lanes_of(Timeline(40, 20, (), faults, (), (), ()))
    assert len(fault_lanes) == rows
