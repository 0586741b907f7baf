"""Injects a drill's faults on this host. Each one is repaired by a timer that is set first."""

from __future__ import annotations

import argparse
import fcntl
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from deploy.hosts.agent import firewall
from deploy.hosts.agent.system import (
    BIN,
    CONFIG,
    AgentError,
    Manifest,
    journal,
    print_result,
    run,
    states,
    systemctl,
)

MAX_FAULT_S: Final = 6 * 3600
NETWORK: Final = "NETWORK"
"""The name of the network fault. No process name has capitals."""

_ALLOWED: Final = CONFIG / "drills-allowed"
_ACTIVE: Final = Path("/run/kessai-fault")
"""One file per active fault. A unit does not start while its name is here."""


def main() -> None:
    """The entry point of /usr/lib/kessai/bin/fault."""
    parser = argparse.ArgumentParser(prog="fault", description=__doc__)
    parser.add_argument("cluster")
    actions = parser.add_subparsers(dest="action", required=True)
    for action in ("kill", "stop", "pause"):
        process = actions.add_parser(action, help=f"{action} processes for some seconds")
        process.add_argument("seconds", type=int)
        process.add_argument("names", nargs="+")
    network = actions.add_parser("network", help="apply the drop rules on standard input")
    network.add_argument("seconds", type=int)
    actions.add_parser("repair", help="end some or all faults").add_argument("names", nargs="*")
    actions.add_parser("status", help="show the state of each process")
    actions.add_parser("dropped", help="show which drop rules have matched")
    log = actions.add_parser("journal", help="show a process's output")
    log.add_argument("name")
    log.add_argument("cursor")
    print_result(lambda: _dispatch(parser.parse_args()))


def _dispatch(arguments: argparse.Namespace) -> object:
    manifest, action = Manifest.installed(arguments.cluster), arguments.action
    if action != "repair":  # withdrawing the permission must not make a fault permanent
        _require_allowed(manifest.cluster)
    match action:
        case "status":
            return states(manifest)
        case "journal":
            return journal(manifest, arguments.name, arguments.cursor)
        case "dropped" if _active([NETWORK]):
            return firewall.counters_hit(run("nft", "--json", f"list table {firewall.TABLE}"))
        case "dropped":
            return []
    # Read before locking: a caller that hangs must not block the repair timers.
    rules = sys.stdin.buffer.read() if action == "network" else b""
    _ACTIVE.mkdir(mode=0o700, exist_ok=True)
    with (_ACTIVE / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if action == "repair":
            return repair(manifest, arguments.names)
        if action == "network":
            return _filter_packets(manifest, rules, arguments.seconds)
        return _interrupt(manifest, action, arguments.names, arguments.seconds)


def _require_allowed(cluster: str) -> None:
    if not _ALLOWED.exists() or cluster.encode() not in _ALLOWED.read_bytes().split():
        raise AgentError(
            f"drills are not allowed: {_ALLOWED} does not name {cluster}; "
            "on a staging cluster, run install.yml with -e allow_drills=true"
        )


def _interrupt(manifest: Manifest, action: str, names: Sequence[str], seconds: int) -> list[str]:
    """Returns the processes that were running. No other is started by the repair."""
    units, state = {name: manifest.unit(name) for name in names}, states(manifest)
    units = {name: unit for name, unit in units.items() if state[name] in ("running", "paused")}
    for name in units:
        _schedule_repair(manifest, name, seconds)
    if action == "pause":
        systemctl("kill --signal=STOP", units.values())
    else:
        if action == "kill":
            systemctl("kill --signal=KILL --kill-who=main", units.values())
        systemctl("stop", units.values())  # also cancels the automatic restart
    return list(units)


def _filter_packets(manifest: Manifest, rules: bytes, seconds: int) -> list[str]:
    script = firewall.ruleset(rules, [port for each in manifest.ports.values() for port in each])
    run("nft", "--check", "--file", "-", stdin=script)
    _schedule_repair(manifest, NETWORK, seconds)
    run("nft", "--file", "-", stdin=script)
    return [NETWORK]


def _schedule_repair(manifest: Manifest, name: str, seconds: int) -> None:
    """Sets a new timer before cancelling an earlier one, so that a fault always has one."""
    if not 1 <= seconds <= MAX_FAULT_S:
        raise AgentError(f"a fault must last from 1 to {MAX_FAULT_S} s, not {seconds}")
    timer = f"kessai-repair-{name}-{time.monotonic_ns()}"
    run(
        *("systemd-run", "--collect", f"--unit={timer}", "--timer-property=AccuracySec=100ms"),
        # Whichever comes first: a daemon-reload delays one, and a clock step the other.
        f"--on-calendar=@{int(time.time()) + seconds + 1}",
        f"--on-active={seconds}",
        *("--property=Restart=on-failure", "--property=RestartSec=5"),
        *(BIN / "fault", manifest.cluster, "repair", name),
    )
    _cancel_timers(_active([name]))
    (_ACTIVE / name).write_text(timer)


def repair(manifest: Manifest, names: Sequence[str]) -> list[str]:
    """Ends the named faults, or all of them, and returns those that were active."""
    active = _active(each for each in (NETWORK, *manifest.kinds) if not names or each in names)
    if NETWORK in active:
        run("nft", "--file", "-", stdin=firewall.DELETE_TABLE)
    processes = [name for name in active if name != NETWORK]
    state = states(manifest) if processes else {}
    paused = [name for name in processes if state[name] == "paused"]
    systemctl("kill --signal=CONT", map(manifest.unit, paused))
    release(active)
    systemctl("start --no-block", map(manifest.unit, processes))
    return active


def release(names: Iterable[str]) -> None:
    """Forgets the named faults without repairing them."""
    active = _active(names)
    _cancel_timers(active)
    for name in active:
        (_ACTIVE / name).unlink(missing_ok=True)


def _active(names: Iterable[str]) -> list[str]:
    return [name for name in names if (_ACTIVE / name).exists()]


def _cancel_timers(names: Iterable[str]) -> None:
    # Unlike a unit's name, a pattern may match nothing, as when the timer has elapsed.
    timers = [(_ACTIVE / name).read_text() for name in names]
    systemctl("stop", (f"{timer}*.timer" for timer in timers if timer))
