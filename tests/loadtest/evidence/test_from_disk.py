"""Evidence that stays on disk gives the figures and findings of evidence in memory."""

from dataclasses import replace

import pytest

from loadtest.checkers import Verdict, run_checkers
from loadtest.client import history_file
from loadtest.client.scratch.disk import DiskScratch
from loadtest.evidence import bundle
from loadtest.evidence.breakdown import break_down
from loadtest.evidence.metrics import measure
from loadtest.evidence.scope import RunScope
from tests.loadtest.damaged_evidence import write_damaged_evidence

SEEDS = [*range(6), *(pytest.param(seed, marks=pytest.mark.soak(ci=True)) for seed in range(6, 40))]


def findings(evidence):
    """Return the findings without their order. A checker that crashes names the first bad row."""
    return [
        replace(e, problems=len(e.problems) if e.verdict is Verdict.UNKNOWN else sorted(e.problems))
        for e in run_checkers(evidence)
    ]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("seed", SEEDS)
def test_damaged_evidence_gives_the_same_results_from_disk(tmp_path, seed):
    loaded = bundle.read(write_damaged_evidence(tmp_path, seed))
    history = history_file.scan(tmp_path, DiskScratch(tmp_path, 800, block_rows=2 + seed))
    scanned = bundle.scan(tmp_path, history)
    assert (scanned.ledgers, scanned.acquirers) == (loaded.ledgers, loaded.acquirers)
    assert findings(scanned) == findings(loaded)
    export = (tmp_path / "ledger-a1.ndjson").read_text().splitlines()
    for compute in (
        lambda each: (each.intents, each.heard, each.final(), each.unresolved()),
        measure,
        lambda each: measure(each, 3_000, (5_000, 9_000)),
        lambda each: break_down(each, 0, None, loaded.acquirers),
        lambda each: list(RunScope.of(each, 5, 99).filter(export)),
    ):
        assert compute(history) == compute(loaded.history)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("kept", "problem"),
    [(slice(0), "meta line"), (slice(1, None), "meta line"), (slice(-1), "truncated")],
)
def test_incomplete_export_is_refused_before_any_check(tmp_path, kept, problem):
    path = write_damaged_evidence(tmp_path, 0) / "ledger-a2.ndjson"
    path.write_text("".join(path.read_text().splitlines(keepends=True)[kept]))
    with pytest.raises(bundle.EvidenceError, match=f"ledger-a2.*{problem}"):
        bundle.scan(tmp_path, history_file.scan(tmp_path))
