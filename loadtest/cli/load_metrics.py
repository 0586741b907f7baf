"""`kessai load --metrics`: serves the terminals' requests to Prometheus while the test runs."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from coordinator.runtime.wsgi_server import WsgiServer
from deploy.cli.monitoring import PORT_OR_ADDRESS
from loadtest.load.live_metrics import LAST_SCRAPE_WAIT_S, LoadMetrics

metrics_option: Final = click.option(
    "--metrics",
    type=PORT_OR_ADDRESS,
    help="Serve Prometheus metrics of the requests; on loopback, unless HOST is given.",
)


@contextmanager
def serving_metrics(
    address: str | None, history: Path, log: Callable[[str], None]
) -> Iterator[LoadMetrics | None]:
    """Serve a run's metrics if an address is given. Raises `ClickException` if it is unusable."""
    if address is None:
        yield None
        return
    try:
        server = WsgiServer(address)
    except OSError as problem:
        message = f"cannot listen on {address} (--metrics): {problem.strerror}"
        raise click.ClickException(message) from problem
    metrics = LoadMetrics(history)
    with server:
        server.start(metrics.respond)
        try:
            log(f"metrics: http://{address}/metrics")
            yield metrics
        finally:
            server.shutdown()


def offer_final_counts(metrics: LoadMetrics, log: Callable[[str], None]) -> None:
    """Wait for one more scrape, if there was any. Ctrl-C ends only this wait."""
    metrics.finish()
    if not metrics.was_scraped:
        return
    with suppress(KeyboardInterrupt):
        log(f"waiting up to {LAST_SCRAPE_WAIT_S:.0f} s for a scrape of the final counts")
        if not metrics.wait_for_last_scrape():
            log("no scrape came, so Prometheus may lack the last requests")
