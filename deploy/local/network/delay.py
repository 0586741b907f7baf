"""Delays an interface's outgoing packets in user space, since not every kernel has netem.

`python -m deploy.local.network.delay INTERFACE MILLISECONDS` prints "ready" and runs until EOF on
stdin, then drains its queue. nftables redirects packets to a veth pair that this process reads.
They are resent with a mark that exempts them from the redirect.
"""

import select
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from contextlib import suppress
from typing import Final

from deploy.local.tools import nft

READY: Final = "ready"
"""Printed once the delay is in effect."""

_MARK: Final = 75
_BUFFER_BYTES: Final = 16 << 20
_MAX_PACKET_BYTES: Final = 1 << 17
ALL_PROTOCOLS: Final = 3  # ETH_P_ALL
_OUTGOING: Final = 4  # PACKET_OUTGOING

# Of linux/if_packet.h and asm-generic/socket.h; Python has no names for them.
_SOL_PACKET, _PACKET_VNET_HDR = 263, 15
_SO_MARK, _SO_RCVBUFFORCE = 36, 33


def main(interface: str, delay_ms: str) -> None:
    """Delays a network interface's outgoing packets by `delay_ms`, until stdin is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    into, out = f"w{interface}", f"v{interface}"
    _run_ip_command("link", "add", into, "up", "type", "veth", "peer", "name", out)
    try:
        _run_ip_command("link", "set", out, "up")
        with (
            open_packet_socket(out, ALL_PROTOCOLS) as source,
            open_packet_socket(interface, 0) as target,
        ):
            _apply_nft_rules(
                f"table netdev {into} {{ chain leaving {{\n"
                f"type filter hook egress device {interface} priority 0\n"
                f"meta mark != {_MARK} counter fwd to {into}\n}}\n}}"
            )
            print(READY, flush=True)
            forward_delayed(source, target, float(delay_ms) / 1000, sys.stdin.fileno())
    finally:
        _run_ip_command("link", "delete", into)


def forward_delayed(
    source: socket.socket, target: socket.socket, wait_s: float, until: int
) -> None:
    """Forward packets between two sockets after `wait_s`, to emulate network latency.

    Returns after EOF on the descriptor `until`, once the queue is empty.
    """
    waiting: deque[tuple[float, bytes]] = deque()
    files: list[socket.socket | int] = [source, until]
    while waiting or until in files:
        left = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        ready = select.select(files, (), (), left)[0]
        if until in ready:
            files.remove(until)
            _apply_nft_rules(f"delete table netdev w{target.getsockname()[0]}")
        if source in ready:
            packet, sender = source.recvfrom(_MAX_PACKET_BYTES)
            if sender[2] != _OUTGOING:
                waiting.append((time.monotonic() + wait_s, packet))
        while waiting and waiting[0][0] <= time.monotonic():
            with suppress(OSError):  # the interface is down: then it is lost
                target.send(waiting.popleft()[1])


def open_packet_socket(interface: str, protocol: int, mark: int = _MARK) -> socket.socket:
    """Opens a raw packet socket on a network interface, to capture or resend its traffic.

    It also handles packets with pending offloads.
    """
    made = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(protocol))
    made.bind((interface, protocol))
    made.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    made.setsockopt(socket.SOL_SOCKET, _SO_MARK, mark)
    with suppress(PermissionError):  # older kernels grant it to the machine's own root alone
        made.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    return made


def _run_ip_command(*words: str) -> None:
    """Runs the Linux `ip` command with the given arguments, and raises if it fails."""
    subprocess.run(["ip", *words], check=True)


def _apply_nft_rules(rules: str) -> None:
    """Loads a script of firewall rules into nftables, and raises if that fails."""
    subprocess.run([*nft.command(nft.find()), "-f", "-"], input=rules, text=True, check=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
