"""A run that its generator limits says how many processes it needs."""

from dataclasses import replace

import pytest

from loadtest.client.history import GeneratorSample, gathered
from loadtest.drills.verdict.advice import advise_workers
from loadtest.evidence.usage import Limit, summarise_usage


def advise(limit, cores=16, cpu_cores=1.0, blocked_ms=0):
    """One process has sent 1,000 of 3,000 requests a second."""
    samples = [GeneratorSample(1000 * n, 0, cpu_cores, 9, {"pay": blocked_ms}) for n in (1, 2)]
    history = replace(gathered(samples), intents=[None] * 2000)
    usage = replace(summarise_usage(history, 0, 2000), cores=cores, busy_share=1 / cores)
    return advise_workers(history, usage, limit, 3000)


@pytest.mark.parametrize("limit", [Limit.GENERATOR, Limit.MACHINE])
def test_advice_names_processes_if_they_fit_and_otherwise_workers(limit):
    assert advise(limit, blocked_ms=5) == "for 3,000 requests/s, use --processes 5"
    assert "use --remote-workers 5," in advise(limit, cores=2)


def test_no_advice_if_more_processes_are_not_the_remedy():
    assert not advise(None)
    assert not advise(Limit.MACHINE, cpu_cores=0.2)
    assert not advise(Limit.GENERATOR, blocked_ms=900)
