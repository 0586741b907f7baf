"""Connects the payment commands to the client library's `Session`."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property

import click

from deploy.clusters.directory import directory
from deploy.topology import Topology
from kessai_client.call import RecordedCall
from kessai_client.cluster import Router
from kessai_client.discovery import Operation, detect_proxy, new_call, run_operation
from kessai_client.endpoints import EndpointSelector
from kessai_client.outcomes import Outcome
from kessai_client.request import Request
from kessai_client.retry import RetryPolicy
from kessai_client.transport import ChannelPool


class TopologyRouter(Router):
    """Routes one command's calls to the nodes that a topology lists.

    `last_request` is the latest request that may have been sent.
    """

    def __init__(self, topology: Topology, policy: RetryPolicy) -> None:
        self._topology = topology
        self._policy = policy
        self.last_request: Request | None = None

    def run(self, operation: Operation[Outcome]) -> Outcome:
        """Run the command's operation, print the library's warnings, and close the connections."""
        with self._channels, _print_warnings():
            return run_operation(operation, self._channels)

    def connect(self) -> Operation[None]:
        """Do nothing, because the topology lists the nodes."""
        yield from ()

    def call(self, request: Request) -> Operation[RecordedCall]:
        """Retry a request until it has a result or its deadline passes."""
        self.last_request = request
        call = new_call(request, self._selector, self._policy)
        yield call, self._policy.deadline_ms
        return call

    @cached_property
    def _channels(self) -> ChannelPool:
        """The connections, with the default gateway's certificate."""
        return ChannelPool(directory(self._topology).tls)

    @cached_property
    def _selector(self) -> EndpointSelector:
        """The choice of nodes. Its first use probes them for a proxy."""
        return detect_proxy(directory(self._topology), self._channels, self._policy).selector()


class _WarningPrinter(logging.Handler):
    """Prints log records to standard error, as warnings of the command."""

    def emit(self, record: logging.LogRecord) -> None:
        """Print one record."""
        click.echo(f"Warning: {record.getMessage()}", err=True)


@contextmanager
def _print_warnings() -> Iterator[None]:
    """Print what the client library logs during the block."""
    logger, printer = logging.getLogger("kessai.client"), _WarningPrinter(logging.WARNING)
    logger.addHandler(printer)
    try:
        yield
    finally:
        logger.removeHandler(printer)
