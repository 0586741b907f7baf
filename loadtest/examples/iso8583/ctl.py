"""Runs host.py once for each system, and makes it drop responses. See `./ctl --help`."""

import socket
import sys
from collections import Counter

from loadtest.examples import servers
from loadtest.examples.control import SYSTEMS, Counts, Demo, Example, command_line, system_argument
from loadtest.examples.iso8583.host import APPROVED, REVERSALS

DEMOS = {"lossy": Demo("lossy.toml")}


def start() -> None:
    """Start two identical hosts, so that each kind of terminal has books of its own."""
    for system in SYSTEMS:
        port = servers.choose_port(system)
        folder = servers.STATE / system
        folder.mkdir()
        servers.start(system, [sys.executable, "host.py", str(port), str(folder)])


def is_healthy(system: str) -> bool:
    """Whether the host accepts connections, and drops no responses."""
    try:
        socket.create_connection((servers.HOST, servers.port_of(system)), timeout=1).close()
    except OSError:
        return False
    return not (servers.STATE / system / "lossy").exists()


def count(system: str) -> Counts:
    """Compare the sales that stand with the approvals that were sent, in the host's message log."""
    sales: Counter[str] = Counter()
    approvals_sent = set()
    for line in (servers.STATE / system / "messages.log").read_text().splitlines():
        message_type, reference, code, fate = line.split()
        if message_type in REVERSALS:
            # Its terminal has told the customer that the sale failed, even if an approval was sent.
            sales[reference] = 0
            approvals_sent.discard(reference)
        elif code == APPROVED:
            sales[reference] += 1
            if fate == "sent":
                approvals_sent.add(reference)
    expected = Counter(approvals_sent)
    return Counts(lost=len(expected - sales), duplicate=len(sales - expected))


ctl = command_line(Example(start=start, is_healthy=is_healthy, count=count, demos=DEMOS), __file__)


@ctl.command()
@system_argument
def lose(system: str) -> None:
    """Make the host drop one response in ten."""
    (servers.STATE / system / "lossy").touch()


@ctl.command()
@system_argument
def mend(system: str) -> None:
    """Let the host send every response again."""
    (servers.STATE / system / "lossy").unlink(missing_ok=True)


if __name__ == "__main__":
    ctl(prog_name="./ctl")
