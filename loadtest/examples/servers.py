"""Starts and stops an example's servers. The working directory must be the example's folder."""

import random
import shutil
import signal
import socket
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import click
import psutil

from deploy.clusters.waiting import wait_for_process
from deploy.environment import child_environment
from deploy.local import postmasters
from deploy.local.program import Program, describe_first_exit, recorded

HOST: Final = "127.0.0.1"

STATE: Final = Path("state")
"""Holds the servers' ports, pid files, logs and data, from `up` until `down`."""

# Below the ports of outgoing connections, one of which could take the port of a stopped server.
_PORTS: Final = range(25_000, 32_000)
_WAIT_LIMIT_S: Final = 120
_POLL_INTERVAL_S: Final = 0.1


def choose_port(name: str) -> int:
    """Choose a free loopback port, and record it in `state/NAME.port`."""
    chosen = {int(file.read_text()) for file in STATE.glob("*.port")}
    for port in random.sample(_PORTS, len(_PORTS)):
        if port not in chosen and _is_free(port):
            (STATE / f"{name}.port").write_text(str(port))
            return port
    raise click.ClickException(f"no port from {_PORTS[0]} to {_PORTS[-1]} is free on {HOST}")


def _is_free(port: int) -> bool:
    """Whether a server could listen on this loopback port."""
    with socket.socket() as probe:
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


def port_of(name: str) -> int:
    """Return the port that `choose_port` recorded."""
    return int((STATE / f"{name}.port").read_text())


def server(name: str) -> Program:
    """Return a server by its name. It is never signalled if its pid has been reused."""
    return Program(name, STATE)


def start(name: str, command: Sequence[str]) -> None:
    """Start a server in the background, unless it is running."""
    server(name).start(command, Path.cwd(), child_environment())


def kill(program: Program) -> None:
    """Kill a server and its child processes, and wait for it to exit."""
    # A stopped process cannot start another child between the listing and the kill.
    if program.signal(signal.SIGSTOP) and (pid := program.pid()):
        postmasters.send(postmasters.descendants(psutil.Process(pid)), signal.SIGKILL)
    program.kill()


def kill_all() -> None:
    """Kill every server that `start` recorded."""
    for program in recorded(STATE):
        kill(program)


def is_any_running() -> bool:
    """Whether a server that `start` recorded is still running."""
    return any(program.running() for program in recorded(STATE))


def delete_state() -> None:
    """Delete the stopped servers' files."""
    if STATE.exists():
        shutil.rmtree(STATE)


def wait_until(is_done: Callable[[], object], awaited: str) -> None:
    """Poll until `is_done` returns a true value. Fail if a server exits, or after two minutes."""
    wait_for_process(
        is_done,
        describe_exit=lambda: describe_first_exit(recorded(STATE), awaited),
        timeout_message=f"waited {_WAIT_LIMIT_S} s in vain for {awaited}",
        timeout_s=_WAIT_LIMIT_S,
        poll_interval_s=_POLL_INTERVAL_S,
        error=click.ClickException,
    )


def request(name: str, method: str, path: str) -> bytes | None:
    """Return the body of a server's HTTP response; None unless it is 200 OK within a second."""
    from http.client import HTTPConnection, HTTPException  # slow to import

    connection = HTTPConnection(HOST, port_of(name), timeout=1)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        return response.read() if response.status == 200 else None
    except OSError, HTTPException:
        return None
    finally:
        connection.close()
