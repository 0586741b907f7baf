"""Reads a host's clock and IP addresses over SSH, without privileges."""

import math
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from coordinator.runtime.addresses import split_address
from deploy.hosts.ssh import Ssh
from deploy.topology import EtcdMember, Host, Node, Topology

_CLOCK_SAMPLES: Final = 3


def clock_offset_ms(ssh: Ssh, host: Host) -> int:
    """Measures the host's wall clock minus ours, to within one SSH round trip."""
    return measure_clock(lambda: float(ssh.run(host, ["date", "+%s.%N"]).split()[-1]))[0]


def measure_clock(read_s: Callable[[], float], samples: int = _CLOCK_SAMPLES) -> tuple[int, int]:
    """Returns a remote clock's offset from ours and its largest possible error, in milliseconds.

    `read_s` requests the remote clock's Unix time.
    """
    lowest, highest = -math.inf, math.inf
    for _ in range(samples):
        sent = time.time()
        theirs = read_s()
        lowest, highest = max(lowest, theirs - time.time()), min(highest, theirs - sent)
    # The possible offset nearest to zero: NTP is more accurate than this measurement.
    return round(1000 * max(lowest, min(0.0, highest))), math.ceil(1000 * abs(highest - lowest))


def ip_addresses(ssh: Ssh, topology: Topology, host: Host) -> list[str]:
    """Lists a host's IP addresses: those of its interfaces, and any advertised through NAT."""
    found = set(ssh.run(host, ["hostname", "-I"]).decode().splitlines()[-1].split())
    servers: tuple[Node | EtcdMember, ...] = (*topology.nodes, *topology.etcd)
    for server in (each for each in servers if each.name in host.programs):
        with suppress(OSError):
            resolved = socket.getaddrinfo(*split_address(server.peers))
            found.update(str(each[4][0]) for each in resolved)
    return sorted(found)
