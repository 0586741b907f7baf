"""Failover times measured by `kessai review`, stored with the topologies that they belong to."""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from deploy.inputs import files
from deploy.topology import Topology

FILE_NAME: Final = "measurements.json"
SHIPPED: Final = Path(__file__).with_name(FILE_NAME)
SILENT: Final = {
    "leader": ("leader-hangs", "leader-vanishes"),
    "site": ("site-hangs", "site-vanishes"),
}
"""For each kind of failover, the review's scenarios in which the failure resets no connection."""


class Measurement(msgspec.Struct, frozen=True, omit_defaults=True):
    """The downtime of one kind of failover in each run, and a link to the evidence.

    If `estimated`, the runs had a similar topology, and are adjusted to this one's round trip.
    """

    downtime_s: tuple[Annotated[float, msgspec.Meta(ge=0)], ...]
    source: str = ""
    estimated: bool = False


class MeasuredTopology(msgspec.Struct, frozen=True):
    """A topology's measurements, by the keys of `[failover]` without `_s` and those in `SILENT`.

    `design` names the design under review, if this is that topology or is derived from it.
    """

    name: str
    topology: Topology
    measured: dict[str, Measurement]
    design: str = ""


class _File(msgspec.Struct):
    format: Literal[1]
    topologies: Annotated[list[MeasuredTopology], msgspec.Meta(min_length=1)]


def save_measurements(path: Path, topologies: Iterable[MeasuredTopology]) -> None:
    """Write the topologies and their measured failover times to a JSON file."""
    path.write_bytes(msgspec.json.encode(_File(1, list(topologies))) + b"\n")


def update_measurements(
    path: Path, topologies: Sequence[MeasuredTopology], others: Sequence[MeasuredTopology] = ()
) -> None:
    """Add or replace these topologies in a measurements file, keeping its other entries.

    Users may rely on the names of the other entries. Those take the newer times that `others` have.
    """
    names, designs = {each.name for each in topologies}, {each.design for each in topologies}
    kept = [
        each if each.design in designs else msgspec.structs.replace(each, design="")
        for each in (load_measurements(path) if path.exists() else ())
        if each.name not in names
    ]
    newer = {each.name: each.measured for each in others}
    kept = [msgspec.structs.replace(e, measured=e.measured | newer.get(e.name, {})) for e in kept]
    save_measurements(path, [*topologies, *kept])


def load_measurements(path: Path) -> list[MeasuredTopology]:
    """Read a measurements file, or the one in a review's directory. Raises `InputError`."""
    if path.is_dir():
        path /= FILE_NAME
    text = files.read_text(path)
    with files.naming(f"{path}: not the measurements of a review"):
        return msgspec.json.decode(text, type=_File).topologies
