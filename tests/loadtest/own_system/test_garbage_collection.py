"""A garbage collection starts wherever memory is allocated, and is no fault of that method."""

import gc
import resource

import pytest

from loadtest.own_system.sending.blocking import BlockingMeter


@pytest.mark.parametrize("is_collecting", [True, False])
async def test_long_computation_blocks_unless_it_is_a_collection(monkeypatch, is_collecting):
    real = resource.getrusage
    # Without context switches, which other tests' threads could cause.
    monkeypatch.setattr(
        resource, "getrusage", lambda who: resource.struct_rusage((*real(who)[:14], 0, 0))
    )

    def compute():
        until_s = real(resource.RUSAGE_THREAD).ru_utime + 0.04
        while real(resource.RUSAGE_THREAD).ru_utime < until_s:
            sum(range(10_000))

    class Garbage:
        def __init__(self):
            self.cycle = self

        def __del__(self):
            compute()

    def collect():
        Garbage()
        gc.collect(1)

    meter = BlockingMeter()
    meter.install()
    meter.run_step("pay", collect if is_collecting else compute)
    assert bool(meter.take_ms()) != is_collecting
