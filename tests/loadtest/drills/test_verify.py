"""`verify` reproduces a sealed verdict, and detects changed evidence."""

import json
import re
import shutil
from functools import reduce
from operator import getitem
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from loadtest.cli.report import verify as command
from loadtest.client.history import Intent, Result, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.drills.control.survey import min_services_available, service_probes
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.bundle import read_manifest
from loadtest.evidence.events import Admitted, AnyEvent, CheckFailed, OperatorCommand, Stopped
from loadtest.evidence.ruling import Ruling
from loadtest.runs.seal import VerificationResult
from tests.loadtest.sample_drill import DRILL, add_events, seal
from tests.loadtest.sample_evidence import LEDGER_CHECKERS, alter


@pytest.fixture
def folder(drill_evidence: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(drill_evidence, tmp_path / "evidence"))


def reseal(folder: Path) -> None:
    """Rewrite the manifest to match the current files, as a forger would."""
    bundle.seal(folder, read_manifest(folder))


def forge(folder: Path, changes: dict[str, object]) -> VerificationResult:
    """Set dotted keys such as "figures.p99_ms" in the verdict, then reseal and verify it."""
    path = folder / "verdict.json"
    document = json.loads(path.read_text())
    for place, value in changes.items():
        *above, name = place.split(".")
        reduce(getitem, above, document)[name] = value
    path.write_text(json.dumps(document))
    reseal(folder)
    return verify(folder)


def differing_names(verified: VerificationResult) -> set[str]:
    return {each.what for each in verified.differences}


def test_drill_verify_reproduces_the_verdict_of_untouched_evidence(drill_evidence: Path) -> None:
    """Verifying a drill's unmodified result files recomputes the same passing verdict."""
    verified = verify(drill_evidence)
    assert verified.holds
    assert verified.sealed is verified.now is Ruling.PASS
    assert len(verified.findings) == len(LEDGER_CHECKERS)
    assert not verified.differences
    assert not verified.notes


def test_drill_verify_detects_changed_added_and_missing_evidence_files(folder: Path) -> None:
    for name in ("history-0.ndjson", "ledger-a2.ndjson"):
        with (folder / name).open("ab") as file:
            file.write(b"\n")
    (folder / "log-a1.txt").unlink()
    (folder / "more.txt").write_text("new")
    verified = verify(folder)
    assert verified.altered == {
        "history-0.ndjson": "changed",
        "ledger-a2.ndjson": "changed",
        "log-a1.txt": "missing",
        "more.txt": "added",
    }
    assert not verified.holds


@pytest.mark.soak(ci=True)
def test_drill_verify_detects_a_sale_removed_from_every_ledger_despite_a_new_manifest(
    folder: Path,
) -> None:
    sale = re.compile(r'^.*"kind":"record".*"outcome":1[,}].*\n', re.MULTILINE)
    for path in folder.glob("ledger-*.ndjson"):
        path.write_text(sale.sub("", path.read_text(), count=1))
        alter(folder, path.name, lambda line: line)
    reseal(folder)
    verified = verify(folder)
    assert not verified.altered
    assert (verified.sealed, verified.now) == (Ruling.PASS, Ruling.FAIL)
    assert {"the verdict", "lost_approval"} <= differing_names(verified)


@pytest.mark.parametrize("figure", ["longest_gap_ms", "longest_wait_ms"])
def test_drill_verify_detects_a_forged_metric_in_the_verdict(folder: Path, figure: str) -> None:
    verified = forge(folder, {f"figures.{figure}": 7.0})
    assert figure in differing_names(verified)
    assert not verified.holds


def test_drill_verify_recounts_operator_commands_from_the_event_log(folder: Path) -> None:
    add_events(
        folder, OperatorCommand("kessai site switch --to b --allow-data-loss", at_ms=9_000.0)
    )
    reseal(folder)
    verified = verify(folder)
    assert differing_names(verified) == {"operator steps"}
    (difference,) = verified.differences
    assert (difference.sealed, difference.now) == ("0", "1")


def test_drill_verify_recounts_available_services_from_the_request_histories(folder: Path) -> None:
    path = folder / "history-services-1.ndjson"
    with Recorder(path) as recorder:
        for number, result in enumerate((Result.OK, Result.OK, Result.UNKNOWN)):
            ask, request = f"seven/{number}", service_probes(1, 20261123)[number]
            recorder.write(Intent(ask, request.key, 9_000.0, 9_000.0, request))
            times = (9_000.0, 9_000.0, 9_100.0)
            recorder.write(ResultRecord(ask, request.key, result, *times, 1, "town"))
    assert min_services_available(folder) == 2
    path.unlink()
    assert min_services_available(folder) is None

    rows = json.loads((folder / "verdict.json").read_text())["rows"]
    assert "services still offered" not in {row["what"] for row in rows}
    claimed = {"what": "services still offered", "what_ja": "", "value": "7 of 7"}
    assert not forge(folder, {"course.services": 7, "rows": [*rows, claimed]}).holds


def test_drill_verify_detects_a_failed_verdict_edited_into_a_pass(folder: Path) -> None:
    strict = msgspec.structs.replace(
        DRILL, thresholds=msgspec.structs.replace(DRILL.thresholds, longest_gap_ms=500.0)
    )
    seal(folder, strict)
    assert verify(folder).sealed is Ruling.FAIL
    assert verify(folder).holds

    assert differing_names(forge(folder, {"ruling": "pass"})) == {"the verdict"}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("event", "now"),
    [
        (CheckFailed("a node that is cut off has committed"), Ruling.FAIL),
        (Stopped("nobody leads"), Ruling.INCONCLUSIVE),
        (Admitted("a3/d", 50), Ruling.PASS),
        (Admitted("a3/d", 70), Ruling.FAIL),  # counted before it had caught up
    ],
)
def test_drill_verify_recomputes_the_verdict_from_an_edited_event_log(
    folder: Path, event: AnyEvent, now: Ruling
) -> None:
    add_events(folder, msgspec.structs.replace(event, at_ms=9_000.0))
    reseal(folder)
    assert verify(folder).now is now


def test_verify_is_inconclusive_without_ledgers_and_rejects_a_corrupt_verdict(folder: Path) -> None:
    (folder / "replicas.json").unlink()
    assert verify(folder).now is Ruling.INCONCLUSIVE
    (folder / "verdict.json").write_text("{")
    assert verify(folder).sealed is None
    assert not verify(folder).holds


def test_verify_command_exits_0_if_confirmed_1_if_altered_and_2_if_unreadable(folder: Path) -> None:
    runner = CliRunner()
    good = runner.invoke(command, [str(folder)])
    assert good.exit_code == 0
    assert "CONFIRMED" in good.output
    (folder / "drill.json").write_text("{}")
    bad = runner.invoke(command, [str(folder), "--json"])
    assert bad.exit_code == 1
    document = json.loads(bad.output)
    assert document["altered"] == {"drill.json": "changed"}
    assert document["holds"] is False
    none = runner.invoke(command, [str(folder / "nothing")])
    assert none.exit_code == 2
    assert "cannot be read" in none.output


def test_verify_latest_selects_the_newest_evidence_in_the_state_directory(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("loadtest.cli.report.STATE", tmp_path)
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(command, ["latest"]).exit_code == 2
    kept = tmp_path / "evidence"
    folder.rename(tmp_path / "moved")
    kept.mkdir()
    (tmp_path / "moved").rename(kept / "20301231-235959-made-up")
    (kept / "20300101-000000-older").mkdir()
    assert CliRunner().invoke(command, ["latest"]).exit_code == 0
