"""Mutants are applied, detected by the expected check, and reverted."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from deploy.local.kinds import Kind, choose
from loadtest.checkers import Finding, Verdict
from loadtest.cli import mutants
from loadtest.drills.definition import drill as drills
from loadtest.drills.verdict.result import RunResult, RunSummary
from loadtest.evidence.ruling import Ruling
from loadtest.runs.progress import ProgressReporter
from loadtest.verification.mutants import catalogue, seeds, trials
from loadtest.verification.mutants.mutant import Mutant, applied
from loadtest.verification.mutants.trials import Trial, TrialSettings
from loadtest.verification.simulator.faults.generator import PROFILES
from tests.deploy.small import topology
from tests.loadtest.sample_evidence import LEDGER_CHECKERS

ALL = pytest.mark.parametrize("mutant", catalogue.MUTANTS, ids=lambda mutant: mutant.name)

# --- the catalogue --------------------------------------------------------------------------------


def test_every_mutant_has_a_unique_name_and_cites_a_documented_rule() -> None:
    """Each deliberately injected bug has its own name, and names the protocol rule it breaks."""
    assert len({each.name for each in catalogue.MUTANTS}) == len(catalogue.MUTANTS)
    protocol = Path(__file__).parents[4] / "docs" / "protocol.md"
    rules = re.findall(r"^(?:- \*\*([A-Z]\d+)\b|(\d)\. \*\*)", protocol.read_text(), re.MULTILINE)
    assert {each.rule for each in catalogue.MUTANTS} <= {name or number for name, number in rules}


@pytest.mark.soak(ci=True)
def test_every_mutant_is_covered_by_the_simulator_or_a_drill() -> None:
    """Each deliberately injected bug has a simulation or a drill that is meant to catch it."""
    known = {profile.name for profile in PROFILES}
    assert all(set(each.profiles) <= known for each in catalogue.MUTANTS)
    assert all(each.simulated or each.drill for each in catalogue.MUTANTS)
    assert {each.checker for each in catalogue.DRILLED} >= set(LEDGER_CHECKERS)
    of_ours = [trials.drill_of(each.drill) for each in catalogue.DRILLED]
    assert {choose(each.name, each.needs, each.on) for each in of_ours} == {Kind.PROCESSES}
    assert not {each.name for each in of_ours} & {each.name for each in drills.catalogue()}


@ALL
def test_mutant_patches_are_applied_and_reverted_after_an_exception(mutant: Mutant) -> None:
    """Deliberately injected bugs are removed again even if the run raises an exception."""

    def current_values() -> list[object]:
        return [vars(each.owner)[each.name] for each in mutant.changes]

    def fail() -> None:
        with applied(mutant):
            assert current_values() == [each.into for each in mutant.changes]
            raise RuntimeError("in the middle")

    before = current_values()
    assert not any(each.into is was for each, was in zip(mutant.changes, before, strict=True))
    with pytest.raises(RuntimeError, match="in the middle"):
        fail()
    assert current_values() == before


# --- found in the simulator -----------------------------------------------------------------------

FOUND = seeds.SearchResult("a", "T7", "it is wrong", 3, 25, "agreement", 1234.0)
MISSED = seeds.SearchResult("b", "D2", "it is wrong, too", 50)
_FEW = 6


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("name", "invariant"),
    [
        ("promise-before-fsync", "D3"),
        pytest.param("ack-before-fsync", "D2", marks=pytest.mark.soak),
        pytest.param("read-without-proof", "R1", marks=pytest.mark.soak),
        pytest.param("change-not-guarded", "E4", marks=pytest.mark.soak),
        pytest.param("standby-not-counted", "write quorum", marks=pytest.mark.soak),
        pytest.param("takeover-quorum-too-small", "T4", marks=pytest.mark.soak),
        pytest.param("served-too-soon", "replica", marks=pytest.mark.soak),
        pytest.param("key-without-effect", "R1", marks=pytest.mark.soak),
    ],
)
def test_simulator_detects_mutant_within_a_few_seeds(name: str, invariant: str) -> None:
    """Each deliberately injected bug is caught within a few simulation runs.

    Covers the mutants that are quick to detect. `kessai mutants` runs all of them.
    """
    assert seeds.search_seeds(name, 2, _FEW).invariant == invariant


# --- detected by drills ---------------------------------------------------------------------------

MUTANT = Mutant("a", "T7", "it is wrong", [], drill="some-drill", checker="lost_approval")
MUTANT_TRIAL, CONTROL = Trial(MUTANT, "some-drill"), Trial(None, "some-drill")
DETECTED = trials.TrialResult(MUTANT_TRIAL, Ruling.FAIL, ("lost_approval", "divergence"), "k", 21.4)
PASSED_CONTROL = trials.TrialResult(CONTROL, Ruling.PASS, (), "", 20.0)


def finding(checker: str, *problems: str) -> Finding:
    """Return a checker's finding with these problems; a pass if there are none."""
    verdict = Verdict.FAIL if problems else Verdict.PASS
    return Finding(checker, "?", verdict, 9, problems, len(problems))


def test_mutant_counts_as_detected_only_by_its_expected_checker() -> None:
    """An injected bug counts as caught only if the checker meant to catch it fails."""
    both = (finding("lost_approval", "k is not there", "more"), finding("divergence", "differ"))
    row = trials.evaluate(MUTANT_TRIAL, RunResult(Ruling.FAIL, (), both), 21.4)
    assert row.as_expected
    assert (row.detected_by, row.words) == (("lost_approval", "divergence"), "k is not there")
    other = (finding("lost_approval"), finding("divergence", "differ"))
    assert not trials.evaluate(MUTANT_TRIAL, RunResult(Ruling.FAIL, (), other), 1.0).as_expected
    slow = RunResult(
        Ruling.FAIL, (), (finding("lost_approval"),), course=RunSummary(broken="too slow")
    )
    row = trials.evaluate(MUTANT_TRIAL, slow, 1.0)
    assert not row.as_expected
    assert row.words == "too slow"


def test_mutation_testing_control_run_succeeds_only_if_its_drill_passes() -> None:
    """The comparison run without an injected bug must pass, or the results mean nothing."""
    assert PASSED_CONTROL.as_expected
    assert not replace(PASSED_CONTROL, ruling=Ruling.INCONCLUSIVE).as_expected
    found = (finding("stale_read", "denied"),)
    row = trials.evaluate(CONTROL, RunResult(Ruling.FAIL, (), found), 1.0)
    assert not row.as_expected
    assert row.words == "denied"


@pytest.mark.soak
def test_drill_detects_real_nodes_that_acknowledge_before_quorum(tmp_path: Path) -> None:
    """A drill on real nodes finds lost payments if a bug makes nodes approve before replicating.

    `kessai mutants --drills` runs the other mutants too.
    """
    told: list[str] = []
    mutant = catalogue.find("answers-before-quorum")
    teller = ProgressReporter(told.append, lambda second: None)
    options = TrialSettings(tmp_path / "cluster", tmp_path / "evidence", 1, teller, topology())
    row = trials.run_trial(Trial(mutant, mutant.drill), options)
    assert row.as_expected, (row, told)
    assert "is missing" in row.words


# --- the command ----------------------------------------------------------------------------------


def run(*arguments: str) -> Result:
    """Invoke the `mutants` command with `arguments`, and return its result."""
    return CliRunner().invoke(mutants.mutants, arguments)


@pytest.mark.parametrize(("row", "status"), [(FOUND, 0), (MISSED, 1)])
def test_mutants_command_exits_with_1_if_a_mutant_survives(
    monkeypatch: pytest.MonkeyPatch, row: seeds.SearchResult, status: int
) -> None:
    """`kessai mutants` fails if a deliberately injected bug goes undetected."""
    monkeypatch.setattr(seeds, "search_seeds", lambda name, first, budget: row)
    assert run("own-log-kept", "--jobs", "1").exit_code == status


@pytest.mark.parametrize(("ruling", "status"), [(Ruling.PASS, 0), (Ruling.FAIL, 1)])
def test_mutants_command_exits_with_1_if_a_control_drill_fails(
    monkeypatch: pytest.MonkeyPatch, ruling: Ruling, status: int
) -> None:
    """`kessai mutants` fails if a drill fails even without an injected bug."""

    def fake_run_trial(each: Trial, options: TrialSettings) -> trials.TrialResult:
        if each.mutant is None:
            return trials.TrialResult(each, ruling, (), "", 1.0)
        return trials.TrialResult(each, Ruling.FAIL, (each.mutant.checker,), "so it was", 1.0)

    monkeypatch.setattr(trials, "run_trial", fake_run_trial)
    done = run("--drills")
    assert done.exit_code == status
    assert all(each.name in done.output for each in catalogue.DRILLED)


def test_manual_matches_the_catalogue() -> None:
    page = mutants.SIMULATOR.read_text()
    assert seeds.MARKERS.fill(page, seeds.catalogue_summary()) == page
    assert trials.MARKERS.fill(page, trials.catalogue_table()) == page
