"""On a user's own system, a repair waits for the outage, and every rate must be reached."""

import pytest

from tests.loadtest.own_system.truth.scripts import FAILOVER_S, HOLD_S, LIMIT_S, SCRIPTS
from tests.loadtest.own_system.truth.simulation import simulate

pytestmark = pytest.mark.soak(ci=True)


@pytest.fixture(scope="module")
def results():
    return dict(zip(SCRIPTS, simulate(1, "--scripts"), strict=True))


@pytest.mark.parametrize("name", [name for name in SCRIPTS if name.startswith("no failover")])
def test_outage_that_only_the_repair_ends_misses_the_limit(results, name):
    result = results[name]
    assert result["ruling"] == "fail", result
    assert "needed_repair" in result["missed"]
    assert result["held_s"] > LIMIT_S


@pytest.mark.parametrize("name", [name for name in SCRIPTS if name.startswith("failover")])
def test_failover_that_outlasts_the_hold_passes_within_the_limit(results, name):
    result = results[name]
    assert result["ruling"] == "pass", result
    assert result["held_s"] > FAILOVER_S


def test_fault_without_an_outage_is_not_prolonged(results):
    result = results["harmless"]
    assert result["ruling"] == "pass"
    assert result["held_s"] == pytest.approx(HOLD_S, abs=0.5)


def test_rate_step_must_be_reached(results):
    assert results["rate within reach"]["ruling"] == "pass"
    assert results["rate out of reach"]["ruling"] == "fail"
    assert "served_share" in results["rate out of reach"]["missed"]
