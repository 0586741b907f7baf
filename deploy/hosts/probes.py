"""Reads a host's clock and IP addresses over SSH, without privileges."""

from __future__ import annotations

import math
import socket
import time
from contextlib import suppress
from typing import Final

from coordinator.addresses import split_address
from deploy.hosts.ssh import Ssh
from deploy.topology import EtcdMember, Host, Node, Topology

_CLOCK_SAMPLES: Final = 3


def clock_offset_ms(ssh: Ssh, host: Host) -> int:
    """Measures the host's wall clock minus ours, to within one SSH round trip."""
    lowest, highest = -math.inf, math.inf
    for _ in range(_CLOCK_SAMPLES):
        sent = time.time()
        theirs = float(ssh.run(host, ["date", "+%s.%N"]).split()[-1])
        lowest, highest = max(lowest, theirs - time.time()), min(highest, theirs - sent)
    # The possible offset nearest to zero: NTP is more accurate than this measurement.
    return round(1000 * max(lowest, min(0.0, highest)))


def ip_addresses(ssh: Ssh, topology: Topology, host: Host) -> list[str]:
    """Lists a host's IP addresses: those of its interfaces, and any advertised through NAT."""
    found = set(ssh.run(host, ["hostname", "-I"]).decode().splitlines()[-1].split())
    servers: tuple[Node | EtcdMember, ...] = (*topology.nodes, *topology.etcd)
    for server in (each for each in servers if each.name in host.programs):
        with suppress(OSError):
            resolved = socket.getaddrinfo(*split_address(server.peers))
            found.update(str(each[4][0]) for each in resolved)
    return sorted(found)
