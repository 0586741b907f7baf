"""Allocates loopback ports that are unique across the test processes of this machine.

They are below those that the kernel gives to outgoing connections, which would take one in the time
between its choice and its use.
"""

import socket
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

_FIRST: Final = 10_000
_BLOCK: Final = 100
_USUAL_END: Final = 32_768
_OUTGOING: Final = Path("/proc/sys/net/ipv4/ip_local_port_range")


def free_ports(count: int) -> list[int]:
    """Return unused ports that no other test process will be given."""
    found = list(islice(_PORTS, count))
    assert len(found) == count, "no block of ports is left for this process"
    return found


def free_port() -> int:
    return free_ports(1)[0]


def free_addresses(count: int) -> list[str]:
    """Return `count` unused loopback addresses as `127.0.0.1:PORT` strings."""
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def _ports() -> Iterator[int]:
    """Yield ports from blocks. Holding a block's first port reserves it until the process exits."""
    claims = []
    for first in range(_FIRST, _end() - _BLOCK, _BLOCK):
        claim = _bound(first)
        if claim is None:
            continue
        claims.append(claim)
        for port in range(first + 1, first + _BLOCK):
            probe = _bound(port)
            if probe is not None:
                probe.close()
                yield port


def _end() -> int:
    """Return the upper limit for test ports: normally the start of the ephemeral port range."""
    outgoing = int(_OUTGOING.read_text().split()[0])
    # Where the kernel may take almost any port, there is nothing better to be had.
    return outgoing if outgoing >= 2 * _FIRST else _USUAL_END


def _bound(port: int) -> socket.socket | None:
    """Return a socket bound to `port`, or None if the port is in use."""
    made = socket.socket()
    try:
        made.bind(("127.0.0.1", port))
    except OSError:
        made.close()
        return None
    return made


_PORTS: Final = _ports()
