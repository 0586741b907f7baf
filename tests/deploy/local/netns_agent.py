"""A probe agent for one host: echoes TCP and UDP on port 7000, and probes other hosts.

Reads one JSON line at a time, a list of probes `[how, address, patience_s]`, tries all of them at
once and answers with a list of what came of them:

ok            it was reached and answered
silent        nothing came back within the patience
unreachable   somebody on the way, or our own host, said that there is no way

`count` sends so many datagrams instead, and tells of their answers.
"""

import errno
import json
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

PORT = 7000
IP_RECVERR = 11
AGAIN_S = 1.1
GAP_S, LAST_S = 0.001, 0.7
NO_WAY = {errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETDOWN}

held: dict[str, socket.socket] = {}


def main() -> None:
    listener = socket.create_server(("", PORT), backlog=64)
    datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    datagrams.bind(("", PORT))
    threading.Thread(target=serve_tcp, args=(listener,), daemon=True).start()
    threading.Thread(target=serve_udp, args=(datagrams,), daemon=True).start()
    print("ready", flush=True)
    with ThreadPoolExecutor(64) as pool:
        for line in sys.stdin:
            found = pool.map(lambda probe: attempt(*probe), json.loads(line))
            print(json.dumps(list(found)), flush=True)


def serve_tcp(listener: socket.socket) -> None:
    while True:
        caller, _ = listener.accept()
        threading.Thread(target=echo, args=(caller,), daemon=True).start()


def echo(caller: socket.socket) -> None:
    with suppress(OSError):
        while data := caller.recv(4096):
            caller.sendall(data)


def serve_udp(datagrams: socket.socket) -> None:
    while True:
        data, sender = datagrams.recvfrom(4096)
        with suppress(OSError):
            datagrams.sendto(data, sender)


def attempt(how: str, address: str, patience_s: float) -> str:
    try:
        return WAYS[how](address, patience_s) or "ok"
    except TimeoutError:
        return "silent"
    except OSError as problem:
        return "unreachable" if problem.errno in NO_WAY else f"{how}: {problem}"


def tcp(address: str, patience_s: float) -> None:
    with socket.create_connection((address, PORT), patience_s) as made:
        made.sendall(b"?")
        made.recv(1)


def hold(address: str, patience_s: float) -> None:
    """Connect, and keep the connection for `talk`."""
    held[address] = socket.create_connection((address, PORT), patience_s)


def talk(address: str, patience_s: float) -> None:
    """A byte over the connection that `hold` made; one that is late is heard by the next talk."""
    made = held[address]
    made.settimeout(patience_s)
    made.sendall(b"!")
    if not made.recv(1):
        raise ConnectionResetError(errno.ECONNRESET, "closed")


def udp(address: str, patience_s: float) -> None:
    """A datagram and its echo; sent again, since routers do not always say that there is no way."""
    deadline = time.monotonic() + patience_s
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made:
        made.setsockopt(socket.IPPROTO_IP, IP_RECVERR, 1)  # also what ICMP says
        made.connect((address, PORT))
        while (left := deadline - time.monotonic()) > 0:
            made.send(b"?")
            made.settimeout(min(AGAIN_S, left))
            with suppress(TimeoutError):
                made.recv(1)
                return
    raise TimeoutError


def count(address: str, number: float) -> str:
    """How many of so many datagrams are answered, and the median of the milliseconds."""
    sent: dict[bytes, float] = {}
    took_ms: dict[bytes, float] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made:

        def listen(for_s: float) -> None:
            until = time.monotonic() + for_s
            while len(took_ms) < number and (left := until - time.monotonic()) > 0:
                made.settimeout(left)
                with suppress(TimeoutError):
                    came = made.recv(100)
                    took_ms.setdefault(came, (time.monotonic() - sent[came]) * 1000)

        for each in range(int(number)):
            word = str(each).encode()
            sent[word] = time.monotonic()
            with suppress(OSError):  # no way: it is not answered either
                made.sendto(word, (address, PORT))
                listen(GAP_S)
        listen(LAST_S)
    return f"{len(took_ms)} {statistics.median(took_ms.values()) if took_ms else 0.0}"


WAYS: dict[str, Callable[[str, float], str | None]] = {
    "tcp": tcp,
    "udp": udp,
    "hold": hold,
    "talk": talk,
    "count": count,
}

if __name__ == "__main__":
    main()
