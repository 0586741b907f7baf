"""Runs server.py as the old and the new system, and injects their faults. See `./ctl --help`."""

import signal
import sys
from collections import Counter

import click

from loadtest.examples import servers
from loadtest.examples.control import Case, Counts, Demo, Example, command_line, system_argument

OPTIONS = {"old": [], "new": ["--idempotent", "--synchronous"]}
DEMOS = {
    "freeze": Demo("freeze.toml"),
    "retries": Demo("retries"),
    "weak": Demo("partition.toml", (Case("weak", "old", "pass"), Case("old", "old", "fail"))),
}


def start() -> None:
    """Start one server for each system."""
    for system, options in OPTIONS.items():
        port = servers.choose_port(system)
        log = servers.STATE / f"{system}.bookings"
        servers.start(system, [sys.executable, "server.py", str(port), str(log), *options])


def is_healthy(system: str) -> bool:
    """Whether the server responds, and its replica has every payment."""
    return servers.request(system, "GET", "/health") is not None


def count(system: str) -> Counts:
    """Count the sales that the server's log leaves with no booking, or with several."""
    bookings: Counter[str] = Counter()
    for line in (servers.STATE / f"{system}.bookings").read_text().splitlines():
        event, payment_id, amount = line.split()
        if int(amount) > 0:
            bookings[payment_id] += 1 if event == "booked" else -1
    return Counts(
        lost=sum(number == 0 for number in bookings.values()),
        duplicate=sum(number > 1 for number in bookings.values()),
    )


ctl = command_line(Example(start=start, is_healthy=is_healthy, count=count, demos=DEMOS), __file__)


@ctl.command()
@system_argument
def freeze(system: str) -> None:
    """Suspend the server, as a long garbage collection would."""
    servers.server(system).signal(signal.SIGSTOP)


@ctl.command()
@system_argument
def thaw(system: str) -> None:
    """Resume the server."""
    servers.server(system).signal(signal.SIGCONT)


@ctl.command()
@system_argument
def cut(system: str) -> None:
    """Cut the link between the primary and its replica."""
    require_ok(system, "POST", "/cut")


@ctl.command()
@system_argument
def reconnect(system: str) -> None:
    """Restore the link."""
    require_ok(system, "POST", "/reconnect")


@ctl.command()
@system_argument
def linked(system: str) -> None:
    """Exit with 0 if the link is up: too weak a health check."""
    require_ok(system, "GET", "/link")


def require_ok(system: str, method: str, path: str) -> None:
    """Send a request to the server, and fail unless it responds with 200 OK."""
    if servers.request(system, method, path) is None:
        raise click.ClickException(f"{method} {path} failed on the {system} server")


if __name__ == "__main__":
    ctl(prog_name="./ctl")
