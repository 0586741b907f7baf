"""`kessai window`: service windows, during which some services are stopped."""

from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Final

import click
from msgspec.structs import asdict, replace

from coordinator.runtime.clocks import wall_ms
from deploy.cli import params
from deploy.cli.actions import confirm, dry_run_option, record_result, yes_option
from deploy.cli.changes import changes_cluster
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors, connect_to_leader, topology_option
from deploy.clusters import ClusterError, patience
from deploy.clusters.cluster_status import ClusterStatus, poll_nodes
from deploy.japan_time import local
from deploy.operations import ledger_time, service_windows
from deploy.topology import Topology
from node.ledger.windows import Act, Stop, Window, Windows, decode_windows

Change = Callable[[Windows, int], tuple[Window, ...]]
"""Computes the new windows from the current ones and the leader's time."""

_STATUS_TIMEOUT_S: Final = 3.0


@click.group()
def window() -> None:
    """Schedule service windows, which stop services for maintenance."""


@window.command("list")
@topology_option
@json_option
def list_(topology: Topology, as_json: bool) -> None:
    """List scheduled, active and past windows."""
    with cli_errors(), connect_to_leader(topology, "list windows") as control:
        reply = control.windows()
    _warn_of_wrong_time(reply.now_ms)
    _print_windows(decode_windows(reply.windows), reply.now_ms, as_json)


@window.command()
@topology_option
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@dry_run_option
@yes_option
@json_option
@changes_cluster(check_with="window list")
def apply(topology: Topology, file: Path, **options: bool) -> None:
    """Replace all windows with those in FILE.

    Only the end of an active window can change.
    """

    @cache  # apply what was confirmed, even if the file changes meanwhile
    def read(current: Windows) -> tuple[Window, ...]:
        """Reads the service windows from the operator's file, as the next schedule revision."""
        return service_windows.read(file, current.revision + 1, current.windows).windows

    _submit(topology, lambda current, _: read(current), **options)


@window.command()
@topology_option
@click.argument("name", metavar="ID", type=params.IDENTIFIER)
@dry_run_option
@yes_option
@json_option
@changes_cluster(check_with="window list")
def end(topology: Topology, name: str, **options: bool) -> None:
    """End an active window now, or cancel a scheduled one."""

    def change(current: Windows, now_ms: int) -> tuple[Window, ...]:
        """Returns the maintenance schedule with one window ended now, or cancelled if not begun."""
        by_id = {each.id: each for each in current.windows}
        if (found := by_id.get(name)) is None:
            raise ClusterError(f"no window {name!r}; windows: {', '.join(by_id) or 'none'}")
        if found.is_open(now_ms):
            by_id[name] = replace(found, end_ms=max(now_ms, found.start_ms + 1))
        elif now_ms < found.start_ms:
            del by_id[name]
        return tuple(by_id.values())

    _submit(topology, change, **options)


@window.command("correct-time")
@topology_option
@dry_run_option
@yes_option
@json_option
@changes_cluster(check_with="window correct-time --dry-run")
def correct_time(topology: Topology, dry_run: bool, yes: bool, as_json: bool) -> None:
    """Set the ledger's time to the wall clocks.

    Windows, receipts and the expiry of authorisations follow that time. It can move in either
    direction, and payments continue.
    """
    with cli_errors(), connect_to_leader(topology, "correct the time") as control:
        reply = control.windows()
        skew_ms = reply.now_ms - wall_ms()
        result: dict[str, object] = {
            "skew_ms": skew_ms,
            "changes": [],
            "index": None,
            "dry_run": dry_run,
        }
        if not ledger_time.differs(skew_ms):
            print_result(as_json, result, "the ledger's time is right: nothing to do")
            return
        statuses = poll_nodes(topology.control_endpoints, _STATUS_TIMEOUT_S)
        if refusal := ledger_time.correction_refusal(ClusterStatus(topology, statuses)):
            raise ClusterError(f"nothing is changed: {refusal}")
        changes = list(_describe_correction(decode_windows(reply.windows), reply.now_ms, skew_ms))
        result["changes"] = changes
        click.echo("\n".join(changes), err=True)
        if dry_run:
            print_result(as_json, result, "dry run: nothing changed")
            return
        confirm([], skip=yes or as_json)
        patience.begin_change()
        done = control.correct_time()
        if done.refused:
            raise ClusterError(f"nothing is changed: {done.refused}")
    record_result(topology, "time-corrected", f"entry {done.index}: {changes[0]}")
    text = f"the ledger's time is {_format_time(done.now_ms)}, from entry {done.index} on"
    print_result(as_json, result | {"index": done.index}, text)


def _describe_correction(windows: Windows, ledger_ms: int, skew_ms: int) -> Iterator[str]:
    """Yield a line for the change of time, each window that it affects, and what it leaves."""
    now_ms = ledger_ms - skew_ms
    direction = "back" if skew_ms > 0 else "forward"
    span = f"from {_format_time(ledger_ms)} to {_format_time(now_ms)}"
    yield f"set the ledger's time {direction} {span}"
    for each in windows.windows:
        if (before := _window_state(each, ledger_ms)) != _window_state(each, now_ms):
            warning = " (TAKES EFFECT IMMEDIATELY)" if each.is_open(now_ms) else ""
            yield f"{line(each, now_ms)}; was {before}{warning}"
    yield from ledger_time.lasting_effects(skew_ms)


def _format_time(at_ms: int) -> str:
    """Format a Unix time to the second."""
    return local(at_ms, "%Y-%m-%d %H:%M:%S JST")


def _warn_of_wrong_time(ledger_ms: int) -> None:
    """Warn if the ledger's time, which has just been read, is not this machine's."""
    if ledger_time.differs(skew_ms := ledger_ms - wall_ms()):
        click.echo(
            f"Warning: {ledger_time.describe_skew(skew_ms)} this machine's clock, and windows "
            "follow the ledger: see `kessai window correct-time --dry-run`",
            err=True,
        )


def _submit(
    topology: Topology,
    change: Change,
    *,
    dry_run: bool = False,
    yes: bool = False,
    as_json: bool = False,
) -> None:
    """Previews a change to the service windows, confirms it and sends it to the leader."""
    with cli_errors(), connect_to_leader(topology, "change windows") as control:
        reply = control.windows()
        _warn_of_wrong_time(reply.now_ms)
        before = decode_windows(reply.windows)
        after = Windows(before.revision + 1, change(before, reply.now_ms))
        if refusal := before.refusal(after, reply.now_ms):
            raise ClusterError(f"nothing is changed: {refusal}")
        changes = list(_describe_window_changes(before, after, reply.now_ms))

        def confirmed_change(current: Windows, now_ms: int) -> tuple[Window, ...]:
            """Returns the edited maintenance schedule; raises if someone changed it meanwhile."""
            if current != before:
                raise ClusterError("another operator changed the windows; run the command again")
            return change(current, now_ms)

        for each in changes or ["no changes"]:
            click.echo(each, err=True)
        if dry_run:
            click.echo("dry run: nothing changed; the result would be:", err=True)
        else:
            confirm([], skip=yes or as_json or not changes)
            reply = service_windows.order(control, confirmed_change)
            after = decode_windows(reply.windows)
            if changes:
                record_result(topology, "windows-changed", "; ".join(changes))
    _print_windows(after, reply.now_ms, as_json, changes=changes, dry_run=dry_run)


def _describe_window_changes(before: Windows, after: Windows, now_ms: int) -> Iterator[str]:
    """Yields a line for each service window that is added, changed or removed."""
    old = {each.id: each for each in before.windows}
    for each in after.windows:
        if (previous := old.pop(each.id, None)) != each:
            opens = each.is_open(now_ms) and not (previous and previous.is_open(now_ms))
            warning = " (TAKES EFFECT IMMEDIATELY)" if opens else ""
            yield f"{'change' if previous else 'add'} {line(each, now_ms)}{warning}"
    yield from (f"remove {line(each, now_ms)}" for each in old.values())


def _print_windows(windows: Windows, now_ms: int, as_json: bool, **extra: object) -> None:
    """Prints the service windows with their states, as text or JSON."""
    listed = [
        {
            **asdict(each),
            "state": _window_state(each, now_ms),
            "stops": [
                {**asdict(stop), "services": [service.name for service in stop.services]}
                for stop in each.stops
            ],
        }
        for each in windows.windows
    ]
    lines = [line(each, now_ms) for each in windows.windows] or ["no windows"]
    print_result(as_json, {"windows": listed, **extra}, *lines)


def _window_state(each: Window, now_ms: int) -> str:
    """Returns whether a service window is "scheduled", "active" or "ended"."""
    return "active" if each.is_open(now_ms) else "scheduled" if now_ms < each.start_ms else "ended"


def line(each: Window, now_ms: int) -> str:
    """Formats a service window's id, state, times and blocked operations as one line."""
    start, ends = map(local, (each.start_ms, each.end_ms))
    stops = "; ".join(_describe_stop(stop, each) for stop in each.stops)
    return f"{each.id}: {_window_state(each, now_ms)}, {start} to {ends}, stops {stops}"


def _describe_stop(stop: Stop, within: Window) -> str:
    """Describes which operations and services a service window blocks, and from when."""
    text = " ".join(stop.acts)
    if set(stop.acts) != {Act.WEB}:
        text += f" of {' '.join(service.name for service in stop.services) or 'all services'}"
    if stop.start_ms > within.start_ms:
        text += f" from {local(stop.start_ms)}"
    return text
