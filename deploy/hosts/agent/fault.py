"""Injects a drill's faults on this host. Each one is repaired by a timer that is set first."""

import argparse
import fcntl
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from deploy.hosts.agent import delay, firewall, node_faults
from deploy.hosts.agent.fault_log import run_and_log
from deploy.hosts.agent.system import (
    BIN,
    CONFIG,
    AgentError,
    Manifest,
    command_line,
    observe,
    print_result,
    run,
    states,
    systemctl,
)

MAX_FAULT_S: Final = 6 * 3600
NETWORK: Final = "NETWORK"
DELAY: Final = "DELAY"
"""The names of the faults that drop and delay packets. No process name has capitals."""

_ALIVE: Final = ("running", "paused")
_ALLOWED: Final = CONFIG / "drills-allowed"
_ACTIVE: Final = Path("/run/kessai-fault")
"""One file per active fault. A unit does not start while its name is here."""


def main() -> None:
    """The entry point of /usr/lib/kessai/bin/fault."""
    parser, add_action = command_line(__doc__)
    for action in ("kill", "stop", "pause"):
        process = add_action(action, help=f"{action} processes for some seconds")
        process.add_argument("seconds", type=int)
        process.add_argument("names", nargs="+")
    for action, rules in (("network", "drop"), ("delay", "delay")):
        network = add_action(action, help=f"apply the {rules} rules on standard input")
        network.add_argument("seconds", type=int)
    for action, text in (
        ("disk", "delay a node's durable writes by VALUE ms"),
        ("clock", "shift a node's wall clock, not the host's, by VALUE s"),
    ):
        node = add_action(action, help=text)
        node.add_argument("seconds", type=int)
        node.add_argument("value", type=int)
        node.add_argument("name")
    add_action("unsupported", help="show which faults this host cannot inject, and why")
    add_action("delayed", help="show which delay rules have matched")
    add_action("repair", help="end some or all faults").add_argument("names", nargs="*")
    add_action("dropped", help="show which drop rules have matched")
    print_result(lambda: run_and_log(_dispatch, parser.parse_args()))


def _dispatch(arguments: argparse.Namespace) -> object:
    """Runs the fault agent action named on the command line, if this host allows drills."""
    manifest, action = Manifest.installed(arguments.cluster), arguments.action
    if action != "repair":  # withdrawing the permission must not make a fault permanent
        _require_drills_allowed(manifest.cluster)
    match action:
        case "dropped" if _active([NETWORK]):
            return firewall.counters_hit(run("nft", "--json", f"list table {firewall.TABLE}"))
        case "delayed" if _active([DELAY]):
            return firewall.counters_hit(run("nft", "--json", f"list table {delay.TABLE}"))
        case "dropped" | "delayed":
            return []
        case "unsupported":
            return {"delay": reason} if (reason := delay.unsupported_reason()) else {}
        case "delay":
            return _delay_packets(manifest, sys.stdin.buffer.read(), arguments.seconds)
        case "disk" | "clock":
            kind = node_faults.BY_KIND[action]
            return _impair_node(manifest, kind, arguments.name, arguments.value, arguments.seconds)
        case "repair":
            return repair(manifest, arguments.names)
        case "network":  # read before locking: a caller that hangs must not block the timers
            return _filter_packets(manifest, sys.stdin.buffer.read(), arguments.seconds)
        case "kill" | "stop" | "pause":
            return _interrupt(manifest, action, arguments.names, arguments.seconds)
    return observe(manifest, arguments)


@contextmanager
def _locked() -> Iterator[None]:
    """Holds the lock that serialises fault changes on this host."""
    _ACTIVE.mkdir(mode=0o700, exist_ok=True)
    with (_ACTIVE / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _require_drills_allowed(cluster: str) -> None:
    """Raises `AgentError` unless this host has opted in to fault injection for `cluster`."""
    if not _ALLOWED.exists() or cluster.encode() not in _ALLOWED.read_bytes().split():
        raise AgentError(
            f"drills are not allowed: {_ALLOWED} does not name {cluster}; "
            "on a staging cluster, run install.yml with -e allow_drills=true"
        )


@_locked()
def _interrupt(manifest: Manifest, action: str, names: Sequence[str], seconds: int) -> list[str]:
    """Kills, stops or pauses processes as a test fault, and schedules their automatic recovery.

    Returns the processes that were running. No other is started by the repair.
    """
    units, state = {name: manifest.unit(name) for name in names}, states(manifest)
    units = {name: unit for name, unit in units.items() if state[name] in _ALIVE}
    for name in units:
        _schedule_repair(manifest, name, seconds)
    if action == "pause":
        systemctl("kill --signal=STOP", units.values())
    else:
        if action == "kill":
            systemctl("kill --signal=KILL --kill-who=main", units.values())
        systemctl("stop", units.values())  # also cancels the automatic restart
    return list(units)


@_locked()
def _filter_packets(manifest: Manifest, rules: bytes, seconds: int) -> list[str]:
    """Installs packet drop rules, and schedules their removal."""
    script = firewall.ruleset(rules, _cluster_ports(manifest))
    run("nft", "--check", "--file", "-", stdin=script)
    _schedule_repair(manifest, NETWORK, seconds)
    run("nft", "--file", "-", stdin=script)
    return [NETWORK]


@_locked()
def _delay_packets(manifest: Manifest, rules: bytes, seconds: int) -> list[str]:
    """Installs packet delay rules, and schedules their removal."""
    if reason := delay.unsupported_reason():
        raise AgentError(reason)
    setup = delay.plan_setup(rules, _cluster_ports(manifest), delay.ethernet_interfaces())
    _schedule_repair(manifest, DELAY, seconds)
    delay.install(setup)
    return [DELAY]


def _cluster_ports(manifest: Manifest) -> list[int]:
    """Lists the ports of the cluster's servers, the only ones that a network fault may affect."""
    return [port for each in manifest.ports.values() for port in each]


@_locked()
def _impair_node(
    manifest: Manifest, kind: node_faults.NodeFault, node: str, value: int, seconds: int
) -> int:
    """Injects a disk or clock fault into a node, and sets a timer to undo it.

    Returns the mtime of the fault file.
    """
    if manifest.kinds.get(node) != "node":
        raise AgentError(f"{node!r} is not a node of this host")
    kind.check_value(value)
    _schedule_repair(manifest, kind.name_for(node), seconds)
    return kind.write(node, value)


def _schedule_repair(manifest: Manifest, name: str, seconds: int) -> None:
    """Schedules the automatic repair of injected faults with a systemd timer.

    It sets the new timer before cancelling an earlier one, so that a fault always has one.
    """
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
    _cancel_repair_timers(_active([name]))
    (_ACTIVE / name).write_text(timer)


@_locked()
def repair(manifest: Manifest, names: Sequence[str]) -> list[str]:
    """Undoes the named injected faults, or all of them, and returns those that were active."""
    on_nodes = node_faults.possible_faults(manifest)
    possible = (NETWORK, DELAY, *on_nodes, *manifest.kinds)
    active = _active(each for each in possible if not names or each in names)
    for kind, node in (on_nodes[name] for name in active if name in on_nodes):
        kind.delete(node)
    if NETWORK in active:
        run("nft", "--file", "-", stdin=firewall.DELETE_TABLE)
    if DELAY in active:
        delay.remove()
    processes = [name for name in active if name in manifest.kinds]
    state = states(manifest) if processes else {}
    # Not only the paused ones: a process acts on SIGSTOP only after its disk I/O returns.
    alive = [name for name in processes if state[name] in _ALIVE]
    systemctl("kill --signal=CONT", map(manifest.unit, alive))
    for name in active:
        (_ACTIVE / name).unlink()
    try:
        systemctl("start --no-block", map(manifest.unit, processes))
    except AgentError, OSError:
        for name, timer in active.items():  # or the next attempt would find nothing to repair
            (_ACTIVE / name).write_text(timer)
        raise
    _cancel_repair_timers(active)
    return list(active)


@_locked()
def release(names: Iterable[str]) -> None:
    """Stops tracking the named injected faults and cancels their undo timers.

    The faults themselves are not undone.
    """
    active = _active(names)
    _cancel_repair_timers(active)
    for name in active:
        (_ACTIVE / name).unlink()


def _active(names: Iterable[str]) -> dict[str, str]:
    """Maps each named injected fault that is active to the systemd timer that will undo it."""
    return {name: (_ACTIVE / name).read_text() for name in names if (_ACTIVE / name).exists()}


def _cancel_repair_timers(active: dict[str, str]) -> None:
    """Stops the systemd timers that would have undone these injected faults."""
    # Unlike a unit's name, a pattern may match nothing, as when the timer has elapsed.
    systemctl("stop", (f"{timer}*.timer" for timer in active.values() if timer))
