"""Kessai's verdict agrees with a payment system that knows the truth."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.loadtest.own_system.shop import Shop
from tests.loadtest.own_system.truth.cases import draw_case
from tests.loadtest.own_system.truth.commands import run_case, serving
from tests.loadtest.own_system.truth.model import Model
from tests.loadtest.own_system.truth.properties import Judge
from tests.loadtest.own_system.truth.shortcuts import SHORTCUTS
from tests.loadtest.own_system.truth.simulation import simulate

HANG_S = 1200  # a rollback whose list lags by a minute takes ten minutes, nearly all in waits


@pytest.mark.parametrize(
    ("first", "end"),
    [
        (1, 5),
        pytest.param(5, 82, marks=pytest.mark.soak(ci=True)),  # every flaw once
        pytest.param(172, 173, marks=pytest.mark.soak(ci=True)),  # a stray error after an outage
        pytest.param(488, 489, marks=pytest.mark.soak(ci=True)),  # one of two sales at once fails
        pytest.param(82, 500, marks=pytest.mark.soak),
    ],
)
def test_seeds_hold_the_properties_and_nearly_all_sound_ones_pass(first, end):
    results = simulate(first, end)
    assert len(results) == end - first
    assert [each for each in results if each["violations"]] == []
    sound = [each["ruling"] for each in results if each["sound"]]
    # One seed of CI's 38 is nearly 3%, so only the long run can show 95%.
    assert sound.count("pass") > (0.95 if len(sound) > 100 else 0.9) * len(sound)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("shortcut", SHORTCUTS)
def test_shortcut_breaks_a_property(shortcut):
    without, restored = simulate(1, "--shortcut", shortcut)
    assert without["violations"] == []
    assert restored["violations"][0][:2] in ("1:", "2:")


@pytest.mark.soak
@pytest.mark.parametrize("first", range(6))
def test_seeds_hold_the_properties_with_real_processes_and_clocks(first, tmp_path):
    def list_violations(seed):
        (folder := tmp_path / str(seed)).mkdir()
        model, shop = Model(draw_case(seed)), Shop(folder)
        judge = Judge(model)
        with serving(model, folder):
            result = run_case(model.case, shop, partial(shop.spawn, timeout=HANG_S))
        return [f"seed {seed}: {each}" for each in judge.list_violations(result)]

    with ThreadPoolExecutor(5) as threads:  # a run mostly waits
        found = threads.map(list_violations, range(3 * first, 90, 18))
    assert [violation for violations in found for violation in violations] == []
