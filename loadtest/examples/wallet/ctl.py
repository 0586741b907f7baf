"""Runs server.py as the old and the new wallet. See `./ctl --help`."""

import sys
from collections import Counter

from loadtest.examples import servers
from loadtest.examples.control import Demo, Example, command_line

OPTIONS = {"old": [], "new": ["--lock-accounts"]}
DEMOS = {"retries": Demo("retries")}
HARMS = (("overdrawn", "overdraft"), ("wrong balances", "wrong_balance"))


def start() -> None:
    """Start one server for each system."""
    for system, options in OPTIONS.items():
        port = servers.choose_port(system)
        log = servers.STATE / f"{system}.bookings"
        servers.start(system, [sys.executable, "server.py", str(port), str(log), *options])


def is_healthy(system: str) -> bool:
    """Whether the server responds."""
    return servers.request(system, "GET", "/health") is not None


def count(system: str) -> tuple[int, int]:
    """Count the overdrawn accounts and the wrong balances in the server's log."""
    due: Counter[str] = Counter()
    stored: dict[str, int] = {}
    for line in (servers.STATE / f"{system}.bookings").read_text().splitlines():
        account, change, balance = line.split()
        due[account] += int(change)
        stored[account] = int(balance)
    overdrawn = sum(left < 0 for left in due.values())
    wrong = sum(stored[account] != left for account, left in due.items())
    return overdrawn, wrong


ctl = command_line(
    Example(start=start, is_healthy=is_healthy, count=count, demos=DEMOS, harms=HARMS), __file__
)

if __name__ == "__main__":
    ctl(prog_name="./ctl")
