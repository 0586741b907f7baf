"""Evidence of every release opens in `verify` and `report` with the answers it gave then."""

import json

import pytest

from loadtest.drills.verdict import record
from loadtest.drills.verdict.old_evidence import read_events
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.events import DateEnded, Healed, Injected, Noted, RateChanged
from loadtest.evidence.metrics import measure
from tests.compatibility.command_line import kessai
from tests.compatibility.releases import FIRST, FOLDER, unpack

ARCHIVES = [(path.parent.name, path.stem) for path in sorted(FOLDER.glob("*/evidence*.json"))]


def without_additions(actual, expected):
    """Return `actual` without the dictionary keys that `expected` lacks, at any depth."""
    if isinstance(expected, dict):
        return {key: without_additions(actual[key], value) for key, value in expected.items()}
    if isinstance(expected, list):
        return [without_additions(*pair) for pair in zip(actual, expected, strict=True)]
    return actual


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("release", "name"), ARCHIVES)
def test_verify_and_report_commands_reproduce_results_of_earlier_releases(release, name, tmp_path):
    folder = unpack(release, name, tmp_path / name)
    expected = json.loads((FOLDER / release / f"{name}.json").read_bytes())
    kessai("report", folder, "--by-topology", "--out", tmp_path / "report.html")
    comparison = json.loads((tmp_path / "report.json").read_bytes())["comparison"]
    (report,) = comparison["lines"][0]["cells"][0]["reports"]
    assert without_additions(report, expected) == expected
    assert comparison["columns"] == [report["system"]]

    verified = json.loads(kessai("verify", folder, "--json").stdout)
    assert verified["differences"] == []
    assert (verified["holds"], verified["sealed"]) == (True, expected["ruling"])
    assert (verified["is_recomputed"], verified["now"]) == (False, None)


@pytest.mark.parametrize(
    ("name", "file", "old", "new"),
    [
        ("evidence", "ledger-a2.ndjson", '"amount_minor":', '"amount_minor":1'),
        ("evidence-site-loss", "verdict.json", '"verdict": "fail"', '"verdict": "pass"'),
    ],
)
def test_verify_reruns_the_checkers_on_old_evidence_that_was_edited_and_rehashed(
    name, file, old, new, tmp_path
):
    path = unpack(FIRST, name, tmp_path) / file
    assert verify(tmp_path).holds
    path.write_bytes(path.read_bytes().replace(old.encode(), new.encode()))
    bundle.seal(tmp_path, bundle.read_manifest(tmp_path))
    verified = verify(tmp_path)
    assert "lost_approval" in [each.what for each in verified.differences]
    assert not verified.holds


def test_verify_says_that_it_did_not_recompute_an_old_verdict_but_checks_its_hash(tmp_path):
    path = unpack(FIRST, "evidence", tmp_path) / "verdict.json"
    assert "not recomputed" in verify(tmp_path).notes[0]
    path.write_bytes(path.read_bytes().replace(b'"approved": 234', b'"approved": 235'))
    verified = verify(tmp_path)
    assert (verified.altered, verified.holds) == ({"verdict.json": "changed"}, False)


def test_recomputed_slow_request_count_matches_the_one_saved_by_the_first_release(tmp_path):
    evidence = record.read(unpack(FIRST, "evidence-site-loss", tmp_path))
    assert measure(evidence.history).slow == evidence.verdict.figures.slow > 0


def test_old_event_log_parses_to_typed_events_with_each_heal_linked_to_its_fault(tmp_path):
    cases = [
        ("wrongclock a1", "leader", Injected(0, "wrong-clock", ("a1",), "leader")),
        ("handover a1", "leader", Injected(1, "handover", ("a1",), "leader", lasts=False)),
        ("kill a1, a2", "a1, a2", Injected(2, "kill", ("a1", "a2"), "a1, a2")),
        ("start a1", "healed", Healed(2, "a1")),
        ("mend a1", "healed at the end", Healed(0, "a1")),
        ("start a3", "a3", Noted("start a3", "a3")),
        ("the rate changes", "450 a second", RateChanged(450)),
        ("the business date ends", "the next one is 20170530", DateEnded(20170530)),
    ]
    lines = [json.dumps({"at_ms": 0, "what": what, "detail": detail}) for what, detail, _ in cases]
    path = tmp_path / "events.ndjson"
    path.write_text("\n".join([*lines, '{"at_ms": 1, "wh']))
    assert read_events(path) == tuple(event for _, _, event in cases)
