"""Sends a fixed set of requests concurrently, for probes and for resolving unknown outcomes."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Final

from kessai_client.call import CallContext, RecordedCall
from kessai_client.endpoints import Directory
from kessai_client.request import Request
from kessai_client.retry import RetryPolicy
from kessai_client.transport import ChannelPool, monotonic_ms, run_call
from loadtest.client.history_file import Recorder

_CONCURRENCY: Final = 32


def run_calls(calls: Sequence[RecordedCall], nodes: Directory, within_ms: float) -> None:
    """Send payment API calls concurrently, retrying each for at most `within_ms`."""
    with (
        ThreadPoolExecutor(_CONCURRENCY) as threads,
        ChannelPool(nodes.tls, timing=True) as channels,
    ):
        list(threads.map(lambda each: run_call(each, channels, within_ms=within_ms), calls))


def send_batch(
    nodes: Directory, requests: Sequence[Request], history: Path, within_s: float
) -> None:
    """Send each request as a new terminal would, and append the results to `history`."""
    with Recorder(history) as recorder:
        context = CallContext(monotonic_ms, Random(history.name).random, recorder.write)
        calls = [
            RecordedCall(
                f"{request.terminal}/{request.stan}",
                request,
                intended_ms=monotonic_ms(),
                selector=nodes.selector(number),
                policy=RetryPolicy(deadline_ms=within_s * 1000.0),
                context=context,
            )
            for number, request in enumerate(requests)
        ]
        run_calls(calls, nodes, within_s * 1000.0)
