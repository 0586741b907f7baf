"""The protocol model holds for its instances, and detects its mutants."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from loadtest.cli.model import model, verdict
from loadtest.verification.model import spin as spin_binary
from loadtest.verification.model.instances import (
    INSTANCES,
    MODEL_MUTANTS,
    RIVALS,
    Instance,
    ModelMutant,
)
from loadtest.verification.model.spin import MODEL, SpinFailed, SpinResult, explore, parse

SPIN_OUTPUT = """\
witness: a second leader commits
pan:1: assertion violated durability (at depth 35)
pan: wrote protocol.pml.trail

State-vector 148 byte, depth reached 41, errors: 1
    96453 states, stored
   508213 states, matched
   604666 transitions (= stored+matched)
        0 atomic steps

   16.925	equivalent memory usage for states (stored*(State-vector + overhead))
  148.691	total actual memory usage
"""


@pytest.fixture(scope="module")
def spin() -> Path:
    """The Spin binary, which is downloaded if necessary."""
    return spin_binary.find(report=print)


@pytest.fixture(scope="module")
def rivals(spin: Path) -> SpinResult:
    """Run Spin on the `RIVALS` model instance, limited to three epochs."""
    return explore(RIVALS.bounded(E=3), spin)


@pytest.mark.soak
def test_exhaustive_spin_search_of_a_small_protocol_model_finds_no_violation(
    rivals: SpinResult,
) -> None:
    assert verdict(RIVALS, rivals) == "holds"
    assert rivals.states > 10_000
    assert rivals.complete
    assert rivals.trail == ()


@pytest.mark.soak
@pytest.mark.parametrize(
    "bug", [each for each in MODEL_MUTANTS if each.quick], ids=lambda bug: bug.macro
)
def test_spin_reports_the_expected_violation_for_bugs_injected_into_the_model(
    bug: ModelMutant, spin: Path
) -> None:
    found = explore(bug.instance, spin, bug.macro)
    assert found.violated == bug.caught_by
    assert found.trail[0] == "R0 wins epoch 1 in configuration 0 and promises it"


def test_spin_output_is_parsed() -> None:
    found = parse(SPIN_OUTPUT, 1.5, ("a step",))
    assert found == SpinResult(
        states=96453,
        transitions=604666,
        depth=41,
        memory_mb=148.691,
        seconds=1.5,
        complete=True,
        violated="durability",
        witnesses=("a second leader commits",),
        trail=("a step",),
    )
    said = SPIN_OUTPUT.replace("604666 transitions", "1.6226953e+08 transitions")
    assert parse(said, 0.0).transitions == 162_269_530


CLEAN = SPIN_OUTPUT.replace("errors: 1", "errors: 0").replace("assertion violated", "")


@pytest.mark.parametrize("warning", ["max search depth too small", "reached -DMEMLIM bound"])
def test_spin_search_that_hit_a_limit_is_reported_as_incomplete(warning: str) -> None:
    assert parse(CLEAN, 0.0).complete
    cut = parse(f"error: {warning}\n{CLEAN}", 0.0)
    assert not cut.complete
    assert verdict(RIVALS, cut) == "not finished"


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ("Segmentation fault", "states"),
        (
            SPIN_OUTPUT.replace("assertion violated durability", "invalid array index"),
            "no assertion",
        ),
    ],
)
def test_unparsable_spin_output_raises_spin_failed(said: str, words: str) -> None:
    with pytest.raises(SpinFailed, match=words):
        parse(said, 0.0)


def test_model_check_is_reported_as_vacuous_if_a_required_state_is_never_reached() -> None:
    """A model check "proves nothing" if it never reaches the situations it is meant to test."""
    wanted = Instance("small", "", {}, witnesses=("a second leader commits", "a read is answered"))
    assert verdict(wanted, parse(CLEAN, 0.0)) == "proves nothing, never seen: a read is answered"


def test_mutant_macros_and_required_states_match_the_promela_source() -> None:
    """The injected bugs and target states listed in Python all exist in the Spin model."""
    text = MODEL.read_text()
    assert set(re.findall(r"\bBUG_[A-Z0-9_]+", text)) == {each.macro for each in MODEL_MUTANTS}
    wanted = {witness for instance in INSTANCES for witness in instance.witnesses}
    assert wanted <= set(re.findall(r'milestone\(\d+, "(.*)"\)', text))


def test_model_command_exits_with_1_on_a_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = parse(SPIN_OUTPUT, 0.0, ("R0 wins epoch 1",))
    monkeypatch.setattr(spin_binary, "find", lambda report: Path("spin"))
    monkeypatch.setattr(spin_binary, "version", lambda spin: "6")
    monkeypatch.setattr("loadtest.cli.model.explore", lambda *asked: found)
    done = CliRunner().invoke(model, ["--instance", "rivals"])
    assert done.exit_code == 1
    assert "violated: durability" in done.stdout
    assert "1 R0 wins epoch 1" in done.stdout
