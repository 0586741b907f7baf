"""Benchmark targets that measure the cost of stage timing."""

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

import grpc.aio
from msgspec.structs import replace

from deploy.topology import Topology
from kessai_client.stages import TIMING_REQUESTED
from loadtest.bench.rounds import Ready, Target


class TimingChannel:
    """A channel whose unary calls all request their stages."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    def unary_unary(self, *args: Any, **options: Any) -> Callable[..., Any]:
        """Return a stub method that sends the stage timing header."""
        return partial(self._channel.unary_unary(*args, **options), metadata=TIMING_REQUESTED)


def timing_targets(
    name: str, topology: Topology, target_of: Callable[[str, Topology], Target]
) -> Iterator[Target]:
    """Yield three clusters to benchmark, to measure the overhead of per-stage latency timing.

    Timing is off in the first, on in the second, and requested by every unary call in the third.
    """

    def build_target(label: str, *, enabled: bool) -> Target:
        """Return a cluster to benchmark, with per-stage latency timing switched on or off."""
        limits = replace(topology.limits, stage_timing=enabled)
        changed = replace(topology, cluster=f"{topology.cluster}-{label}", limits=limits)
        return target_of(f"{name}, timing {label}", changed)

    yield build_target("off", enabled=False)
    yield build_target("on", enabled=True)
    requested = build_target("requested", enabled=True)

    @contextmanager
    def start() -> Iterator[Ready]:
        """Start the cluster, with clients that request stage timings."""
        with requested.start() as ready:
            yield lambda: dataclasses.replace(ready(), adapt=_request_timing)

    yield Target(requested.name, start)


def _request_timing(channel: grpc.aio.Channel) -> grpc.aio.Channel:
    """Wrap a channel so that its unary calls request stage timings."""
    return cast(grpc.aio.Channel, TimingChannel(channel))
