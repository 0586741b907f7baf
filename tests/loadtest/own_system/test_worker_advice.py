"""The advice names `--processes` alone only if this machine can run that many."""

from dataclasses import replace

import pytest

from loadtest.client.history import GeneratorSample, gathered
from loadtest.drills.verdict.advice import advise_workers
from loadtest.evidence.usage import Limit, summarise_usage


@pytest.mark.parametrize(
    ("cores", "quota_cores", "option"),
    [(4, None, "--remote-workers 7"), (64, 4, "--remote-workers 7"), (64, 8, "--processes 7")],
)
def test_advised_processes_fit_the_cores_and_the_quota(cores, quota_cores, option):
    samples = [GeneratorSample(1000, worker, 1.0, 9) for worker in range(4)]
    history = replace(gathered(samples), intents=[None] * 4000)
    usage = summarise_usage(history, 0, 2000)
    usage = replace(usage, cores=cores, busy_share=0.05, quota_cores=quota_cores)
    assert f"use {option}" in advise_workers(history, usage, Limit.GENERATOR, 4100)
