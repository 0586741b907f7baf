"""Evidence keeps the verdict with which it was sealed, whatever the rules and labels are today.

The archives hold real runs. In `drill-halt`, the fault that explains the halt was renamed.
"""

import json
import shutil
from dataclasses import replace

import pytest

from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.gate.unfinished import is_load_test
from loadtest.own_system.books import later_listing
from loadtest.verdicts.metrics import Metric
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
    return verify(folder) if is_load_test(folder) else verify(folder)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("name", "ruling"), RULINGS.items())
def test_evidence_verifies_with_reworded_labels(corpus, monkeypatch, name, ruling):
    for metric in Metric:
        reworded = replace(metric.definition, label_en=metric.label.en.upper())
        monkeypatch.setattr(metric, "definition", reworded)
    verified = check(corpus / name)
    assert verified.differences == ()
    assert (verified.holds, verified.now) == (True, ruling)


@pytest.mark.parametrize(
    ("name", "key", "field", "forged"),
    [
        ("5/drill-outage", "rows", "value", "5 ms"),
        ("5/drill-outage", "rows", "good", True),
        ("6/load-baseline", "measured_checks", "value", 9),
        ("5/load-ramp", "checks", "text", "highest sustained rate: 900 requests/s, minimum 10"),
    ],
)
def test_forged_result_is_found_after_resealing(corpus, tmp_path, name, key, field, forged):
    folder = shutil.copytree(corpus / name, tmp_path / "forged")
    stored = json.loads((folder / "verdict.json").read_text())
    stored[key][0][field] = forged
    (folder / "verdict.json").write_text(json.dumps(stored))
    bundle.seal(folder, bundle.read_manifest(folder))
    assert len(check(folder).differences) == 1
