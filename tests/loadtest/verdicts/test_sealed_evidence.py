"""Evidence keeps the verdict with which it was sealed, whatever the rules and labels are today.

The archives hold real runs. In `drill-halt`, the fault that explains the halt was renamed.
"""

import json
import shutil
from dataclasses import replace

import pytest

from loadtest.drills.verdict import record
from loadtest.drills.verdict.result import to_load_document
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.own_system.books import later_listing
from loadtest.verdicts.metrics import Metric
from tests.compatibility.command_line import kessai
from tests.loadtest.verdicts.archives import unpack

RULINGS = {
    "5/drill-pass": "pass",
    "5/drill-acquirers": "pass",
    "5/drill-explained-halt": "pass",
    "5/drill-halt": "fail",
    "5/drill-outage": "fail",
    "5/drill-outage-crowded": "inconclusive",
    "5/drill-timeout": "fail",
    "5/drill-timeout-crowded": "inconclusive",
    "5/load-baseline": "fail",
    "5/load-crowded": "inconclusive",
    "5/load-ramp": "pass",
    "5/load-ramp-missed": "fail",
    "5/load-replay": "pass",
    "6/drill-outage": "fail",
    "6/load-delayed": "inconclusive",
    "6/load-baseline": "pass",
    "7/drill-pass": "pass",
    "7/own-pass": "pass",
    "7/own-duplicates": "fail",
    "7/own-lost": "fail",
    "7/own-load": "fail",
    "8/own-retries": "fail",
    "8/own-outage": "fail",
    "8/own-rehearsal": "fail",
    "8/own-load": "pass",
    "8/own-listing": "fail",
    "10/drill-limits": "fail",
    "10/own-ramp": "pass",
}


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    root = tmp_path_factory.mktemp("corpus")
    for number in {name.partition("/")[0] for name in RULINGS}:
        unpack(number, root / number)
    return root


def check(folder):
    if later_listing.is_later_listing(folder):
        return later_listing.recheck(folder)
    return verify(folder)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("name", "ruling"), RULINGS.items())
def test_evidence_verifies_with_reworded_labels(corpus, monkeypatch, name, ruling):
    for metric in Metric:
        reworded = replace(metric.definition, label_en=metric.label.en.upper())
        monkeypatch.setattr(metric, "definition", reworded)
    verified = check(corpus / name)
    assert verified.differences == ()
    assert (verified.holds, verified.sealed) == (True, ruling)
    if not later_listing.is_later_listing(corpus / name):
        assert (verified.now, verified.is_recomputed) == (None, False)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("name", RULINGS)
def test_report_opens_earlier_evidence_with_its_sealed_verdict(corpus, tmp_path, name):
    is_listing = later_listing.is_later_listing(corpus / name)
    folders = [corpus / "8/own-outage", corpus / name] if is_listing else [corpus / name]
    done = kessai("report", *map(str, folders), "--out", str(tmp_path / "report.html"))
    assert (done.exit_code, done.stderr) == (0, "")
    assert f'"ruling": "{RULINGS[name]}"' in (tmp_path / "report.json").read_text()


@pytest.mark.parametrize("name", ["5/load-baseline", "5/load-crowded", "6/load-delayed"])
def test_report_of_an_earlier_load_test_has_each_sealed_check_once(corpus, name):
    def list_rulings(checks):
        return [(each["text"].partition(": ")[0], each["ruling"]) for each in checks]

    sealed = json.loads((corpus / name / "verdict.json").read_text())["checks"]
    reported = to_load_document(record.read_verdict(corpus / name))["checks"]
    assert list_rulings(reported) == list_rulings(sealed)


def test_changed_file_of_earlier_evidence_is_found(corpus, tmp_path):
    folder = shutil.copytree(corpus / "5/load-baseline", tmp_path / "changed")
    path = folder / "verdict.json"
    path.write_text(path.read_text().replace('"fail"', '"pass"'))
    verified = verify(folder)
    assert (verified.holds, list(verified.altered)) == (False, ["verdict.json"])


def test_hidden_violation_in_earlier_evidence_is_found_after_resealing(corpus, tmp_path):
    folder = shutil.copytree(corpus / "7/own-duplicates", tmp_path / "forged")
    assert verify(folder).holds
    stored = json.loads((folder / "verdict.json").read_text())
    for finding in stored["findings"]:
        finding["verdict"] = "pass"
    (folder / "verdict.json").write_text(json.dumps(stored))
    bundle.seal(folder, bundle.read_manifest(folder))
    verified = verify(folder)
    assert not verified.holds
    assert [each.what for each in verified.differences] == ["extra_charge"]


def test_unfinished_load_test_of_an_earlier_release_is_sealed_in_todays_format(corpus, tmp_path):
    folder = shutil.copytree(corpus / "10/own-ramp", tmp_path / "unfinished")
    for name in (bundle.MANIFEST, "verdict.json"):
        (folder / name).unlink()
    assert kessai("verify", str(folder)).exit_code == 0
    assert bundle.read_manifest(folder).format == bundle.FORMAT
    verified = verify(folder)
    assert (verified.holds, verified.now, verified.is_recomputed) == (True, "pass", True)
