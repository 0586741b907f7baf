"""Resends the packets that `delay.py` diverts. Its arguments: LINK INTERFACE MILLISECONDS."""

import os
import signal
import socket
import sys
from typing import Final

from deploy.hosts.agent.delay import RESENT_MARK
from deploy.hosts.agent.system import run
from deploy.local.network.delay import ALL_PROTOCOLS, forward_delayed, open_packet_socket

_DRAIN_MARGIN_S: Final = 0.05


def main(link: str, interface: str, delay_ms: str) -> None:
    """Creates the veth pair `link`, and resends its packets on `interface` until SIGTERM."""
    delay_s, peer = float(delay_ms) / 1000, f"{link}p"
    drain_s = delay_s + _DRAIN_MARGIN_S
    signal.signal(signal.SIGTERM, lambda *_: signal.setitimer(signal.ITIMER_REAL, drain_s))
    signal.signal(signal.SIGALRM, lambda *_: sys.exit())
    run("ip", "link", "add", link, "type", "veth", "peer", "name", peer)
    for name in (link, peer):
        # No IPv6 address, whose neighbour discovery would be resent on the real network.
        run("ip", "link", "set", name, "mtu", "65535", "arp", "off")
        if os.path.exists("/proc/net/if_inet6"):
            run("ip", "link", "set", name, "addrgenmode", "none")
        run("ip", "link", "set", name, "up")
    source = open_packet_socket(peer, ALL_PROTOCOLS)
    target = open_packet_socket(interface, 0, RESENT_MARK)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.sendto(b"READY=1", os.environ["NOTIFY_SOCKET"].replace("@", "\0", 1))
    never_closed, _ = os.pipe()
    forward_delayed(source, target, delay_s, never_closed)


if __name__ == "__main__":
    main(*sys.argv[1:])
