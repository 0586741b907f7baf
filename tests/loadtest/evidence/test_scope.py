"""One run is checked within a ledger that holds other data."""

import pytest

from loadtest.checkers import Verdict, combine_verdicts, run_checkers
from loadtest.client.history import gathered
from loadtest.evidence import bundle
from loadtest.evidence.scope import RunScope
from loadtest.load.traffic import TrafficGenerator
from tests.loadtest import sample_evidence


def trade(generated, tag, turns):
    till = TrafficGenerator(seed=7, number=0, tag=tag, business_date=20261123)
    for turn in range(turns):
        action = till.next()
        sample_evidence.submit(generated, action.request, turn, again=action.again)


@pytest.fixture
def folder(tmp_path):
    """Other terminals pay before and after the run, and a1 is exported later than the others."""
    generated = sample_evidence.generate_evidence(terminals=1, actions=50)
    start, generated.history = len(generated.entries), []
    trade(generated, "RUN", 80)
    scope = RunScope.of(gathered(generated.history), start, len(generated.entries))
    generated.write(tmp_path)
    trade(generated, "LATER", 20)
    (generated.write(tmp_path / "later") / "ledger-a1.ndjson").rename(tmp_path / "ledger-a1.ndjson")
    for path in tmp_path.glob("ledger-*"):
        path.write_text("\n".join(scope.filter(path.read_text().splitlines())))
    return tmp_path


def test_export_filtered_to_one_run_passes_the_checkers(folder):
    """A ledger export limited to one test run omits other terminals and passes the checks."""
    assert combine_verdicts(run_checkers(bundle.read(folder))) is Verdict.PASS
    text = (folder / "ledger-a1.ndjson").read_text()
    assert "TTOWN" not in text
    assert "TLATER" not in text


def test_lost_payment_is_detected_in_exports_taken_at_different_indexes(folder):
    """The checkers find a payment that one replica lacks, even if exports differ in length."""
    key = bundle.read(folder).ledgers[0].records[0].key
    evidence = sample_evidence.alter(
        folder, "ledger-a1.ndjson", lambda row: None if row.get("key") == key else row
    )
    failed = {each.checker for each in run_checkers(evidence) if each.verdict is Verdict.FAIL}
    assert {"lost_approval", "divergence"} <= failed


@pytest.mark.parametrize("missing", [3, -1])
def test_filtering_a_truncated_ledger_export_raises_an_error(folder, missing):
    lines = (folder / "ledger-a1.ndjson").read_text().splitlines()
    del lines[missing]
    with pytest.raises(bundle.EvidenceError, match="truncated"):
        list(RunScope.of(gathered([]), 0, 0).filter(lines))
