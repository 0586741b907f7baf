"""The `corrupt-disk` fault and the bit-rot drills."""

import random
from dataclasses import replace

import pytest

from deploy.clusters import ClusterError
from deploy.clusters.interface import Corruption
from deploy.local.node_faults import flip_random_bit
from loadtest.drills.definition import drill
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.faults.corruption import CorruptDisk
from loadtest.drills.steps.repair import Heal
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.result import compute_verdict
from loadtest.evidence.events import Noted
from loadtest.evidence.ruling import Ruling
from node.storage import set_aside
from tests.loadtest.drills.test_steps import StepHarness
from tests.loadtest.drills.test_verdict import PASSED, figures
from tests.loadtest.fake_cluster import HEALTHY

CONTENT = bytes(range(256)) * 16


def data_directory(folder, content=CONTENT):
    (folder / "disk").mkdir(parents=True)
    (folder / "disk/settlement.db").write_bytes(content)
    return folder


def run(steps, states, *looks):
    """Run `steps` on a cluster whose flipped bits go through `states`, and stay in the last."""
    harness, states = StepHarness(*looks), list(states)
    harness.cluster.corrupt_disk = lambda node, rng: f"bit {rng.randrange(10**9)}"
    harness.cluster.corruption = lambda node: states.pop(0) if len(states) > 1 else states[0]
    measured = Measurements(figures(), harness.run(*steps), PASSED)
    return harness, compute_verdict(Thresholds(), measured)


def flips(harness):
    notes = [each for each in harness.log.events if isinstance(each, Noted)]
    return next(each.detail for each in notes if each.what == "corrupt-disk")


@pytest.mark.parametrize("seed", range(5))
def test_bit_flip_changes_exactly_one_bit_chosen_by_the_seed(tmp_path, seed):
    contents = set()
    for name in ("one", "other"):
        flip_random_bit(data_directory(tmp_path / name), random.Random(seed))
        contents.add((tmp_path / name / "disk/settlement.db").read_bytes())
    (content,) = contents
    assert (int.from_bytes(content) ^ int.from_bytes(CONTENT)).bit_count() == 1


def test_injected_bit_flip_is_reported_as_present_then_overwritten_then_archived(tmp_path):
    """A drill can tell whether its injected disk error still exists, or how it disappeared."""
    flip = flip_random_bit(data_directory(tmp_path), random.Random(1))
    assert flip.state() is Corruption.PRESENT
    (tmp_path / "disk/settlement.db").write_bytes(CONTENT)
    assert flip.state() is Corruption.OVERWRITTEN
    set_aside(tmp_path)
    assert flip.state() is Corruption.ARCHIVED
    data_directory(tmp_path)
    assert flip.state() is Corruption.ARCHIVED


def test_bit_flip_fails_if_the_node_has_no_data(tmp_path):
    for folder in (tmp_path / "missing", data_directory(tmp_path / "empty", b"")):
        with pytest.raises(ClusterError, match=r"settlement\.db"):
            flip_random_bit(folder, random.Random(1))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("name", ["leader-bit-rot", "follower-bit-rot"])
def test_drill_fails_if_disk_corruption_is_not_detected(name):
    _, verdict = run(drill.find(name).steps, [Corruption.PRESENT])
    assert verdict.ruling is Ruling.FAIL
    assert "no alarm" in verdict.course.broken


def test_corruption_drill_is_inconclusive_if_every_flipped_bit_is_overwritten():
    _, verdict = run([CorruptDisk("leader")], [Corruption.OVERWRITTEN])
    assert verdict.ruling is Ruling.INCONCLUSIVE


def test_corruption_fault_flips_another_bit_if_the_first_is_overwritten():
    states = [Corruption.OVERWRITTEN, Corruption.PRESENT]
    harness, verdict = run([CorruptDisk("leader", seed=7)], states)
    assert verdict.ruling is Ruling.PASS
    assert flips(harness).count("bit ") == 2
    assert flips(harness) == flips(run([CorruptDisk("leader", seed=7)], states)[0])
    assert flips(harness)[6:] != flips(run([CorruptDisk("leader")], states)[0])[6:]


@pytest.mark.parametrize(
    ("state", "is_replaced"), [(Corruption.PRESENT, True), (Corruption.ARCHIVED, False)]
)
def test_heal_replaces_the_disk_unless_the_node_has_rebuilt_itself(state, is_replaced):
    """After a disk corruption drill, the disk is replaced unless the node already did so."""
    harness, _ = run([CorruptDisk("a1"), Heal()], [state], replace(HEALTHY, damaged=True))
    assert ("replace-disk a1" in harness.cluster.actions) == is_replaced
