"""`kessai window`: hours in which services stop (利用制限)."""

from __future__ import annotations

from pathlib import Path

import click

from deploy.cli.options import leaders_control, told, topology_option
from deploy.operations import service_windows
from deploy.topology import Topology
from kessai_wire.control_pb2 import WindowsReply
from node.ledger.windows import Window, Windows, decode_windows


@click.group()
def window() -> None:
    """Hours in which services stop (利用制限)."""


@window.command("list")
@topology_option
def show(topology: Topology) -> None:
    """Those that are planned, hold, or are over."""
    with told(), leaders_control(topology, "be asked") as control:
        _show(control.windows())


@window.command()
@topology_option
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
def apply(topology: Topology, file: Path) -> None:
    """Replace all windows with those in FILE. Only the end of an open window can change."""
    removed: list[Window] = []

    def change(current: Windows, _: int) -> tuple[Window, ...]:
        wanted = service_windows.read(file, current.revision + 1, current.windows).windows
        kept = {each.id for each in wanted}
        removed.extend(each for each in current.windows if each.id not in kept)
        return wanted

    with told(), leaders_control(topology, "be asked") as control:
        reply = service_windows.order(control, change)
    for each in removed:
        click.echo(f"removed {line(each, reply.now_ms)}", err=True)
    _show(reply)


def _show(reply: WindowsReply) -> None:
    windows = decode_windows(reply.windows).windows
    for each in windows:
        click.echo(line(each, reply.now_ms))
    if not windows:
        click.echo("no windows")


def line(each: Window, now_ms: int) -> str:
    """One window for people, in Japan's time."""
    start, ends = map(service_windows.local, (each.start_ms, each.end_ms))
    state = "holds" if each.is_open(now_ms) else "planned" if now_ms < each.start_ms else "over"
    stops = "; ".join(
        f"{' '.join(act.value for act in stop.acts)} of "
        f"{' '.join(service.name for service in stop.services) or 'all services'}"
        for stop in each.stops
    )
    return f"{each.id}: {state}, {start} to {ends}, stops {stops}"
