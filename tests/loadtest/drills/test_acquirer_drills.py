"""The built-in acquirer drills on real clusters, also with acquirers that guarantee less."""

import pytest
from msgspec.structs import replace

from deploy.topology import find as find_topology
from loadtest.checkers import Verdict
from loadtest.checkers.acquirer_books import Kind
from loadtest.drills.cluster_runner import run_drill
from loadtest.drills.definition.drill import FOLDER, find
from loadtest.drills.runner import RunOptions
from loadtest.runs.progress import ProgressReporter

pytestmark = pytest.mark.soak

FAILOVERS = ("acquirer-leader-crash", "acquirer-site-loss")
OTHERS = sorted({path.stem for path in FOLDER.glob("acquirer-*.toml")} - {*FAILOVERS})


def run(folder, name, topology):
    """Run a drill to its end, and return its verdict. Its time limits are not asserted."""
    options = RunOptions(1, folder, "test")
    result = run_drill(find(name), topology, folder / "cluster", options, ProgressReporter(print))
    assert (result.verdict.course.broken, result.verdict.course.unplayed) == ("", "")
    return result.verdict


def not_passed(verdict):
    """Return the findings that did not pass, by checker. The books must have been compared."""
    assert "acquirer_books" in {each.checker for each in verdict.findings}
    return {each.checker: each for each in verdict.findings if each.verdict is not Verdict.PASS}


def one_site(*, repeats, detects_duplicates):
    """Return three nodes with acquirers, of which the nodes assume `repeats`."""
    topology = find_topology("one-site-3node+acquirers")
    acquirers = (
        replace(
            each,
            repeats=repeats,
            simulation=replace(each.simulation, detects_duplicates=detects_duplicates),
        )
        for each in topology.acquirers
    )
    return replace(topology, acquirers=tuple(acquirers))


@pytest.mark.parametrize(
    ("name", "topology"),
    [
        *((name, "renewed-acquirers") for name in FAILOVERS),
        ("acquirer-leader-crash", "postgres-3node+acquirers"),
    ],
)
@pytest.mark.alone  # these drills cannot lower their rate of 140 requests/s
def test_failover_declines_nothing_and_the_books_agree(tmp_path, name, topology):
    verdict = run(tmp_path, name, find_topology(topology))
    assert not not_passed(verdict)
    assert verdict.acquirers.out_at_fault > 0
    assert (verdict.acquirers.failover_declines, verdict.acquirers.without_sale) == (0, ())


@pytest.mark.parametrize("name", OTHERS)
def test_books_agree_after_a_fault_that_involves_an_acquirer(tmp_path, name):
    verdict = run(tmp_path, name, find_topology("renewed-acquirers"))
    assert not not_passed(verdict)
    assert False not in [each.took_effect for each in verdict.course.observed]


def test_failover_without_repeats_declines_payments_and_the_books_agree(tmp_path):
    verdict = run(tmp_path, FAILOVERS[0], one_site(repeats=False, detects_duplicates=False))
    assert not not_passed(verdict)
    assert verdict.acquirers.failover_declines > 0


def test_checker_finds_double_charges_if_duplicate_detection_is_wrongly_assumed(tmp_path):
    verdict = run(tmp_path, FAILOVERS[0], one_site(repeats=True, detects_duplicates=False))
    failed = not_passed(verdict)
    assert list(failed) == ["acquirer_books"]
    assert Kind.CHARGED_TWICE in str(failed["acquirer_books"])
