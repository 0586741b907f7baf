"""Formats estimates for a terminal: a summary table with its notes, and each one's details."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from deploy.text_table import align_columns
from deploy.topology import Topology
from loadtest.availability import labels
from loadtest.availability.assumptions import Assumptions, Input
from loadtest.availability.estimate import Estimate
from loadtest.availability.labels import format_duration

_ROWS: Final = 4
_BAR_WIDTH: Final = 12
_HEADINGS: Final = (
    ("", "round", "downtime", "", "years per", "one disk", "failover"),
    ("topology", "trip", "a year", "availability", "data loss", "a year", "times"),
)


def summary_table(estimates: Sequence[Estimate], topologies: Sequence[Topology]) -> Iterator[str]:
    """Yield the lines of a table with a row for each topology's estimate."""
    rows = [*_HEADINGS, *map(_summary_row, estimates, topologies, strict=True)]
    yield from align_columns(rows, right=True)


def _summary_row(found: Estimate, topology: Topology) -> tuple[str, ...]:
    """Return the cells below `_HEADINGS`."""
    return (
        found.name,
        f"{topology.rtt_ms:g} ms" if len(topology.sites) == 2 else "-",
        format_duration(found.downtime_s),
        labels.format_availability(found.availability),
        labels.format_interval(found.loss_events) if found.loss_events else "-",
        format_duration(found.single_copy_s),
        _failover_origin(found),
    )


def _failover_origin(found: Estimate) -> str:
    """Return the origin of the failover times that cause most of the downtime from failovers."""
    downtime_s = {"assumed": 0.0}
    for each in found.contributors:
        if each.causes and (used := found.inputs.get(f"{each.causes[0]}_s")):
            origin = _origin(used)
            downtime_s[origin] = downtime_s.get(origin, 0.0) + each.downtime_s
    return max(downtime_s, key=lambda origin: downtime_s[origin])


def _origin(used: Input) -> str:
    """Say where an input comes from."""
    if used.estimated:
        return "estimated"
    return "measured" if used.measured else "assumed"


def notes(estimates: Sequence[Estimate]) -> Iterator[str]:
    """Yield each caveat of the summary table once, with the topologies that it applies to."""
    names: dict[str, list[str]] = {}
    for found in estimates:
        for caveat in _caveats(found):
            names.setdefault(caveat, []).append(found.name)
    for caveat, affected in names.items():
        yield f"{', '.join(affected)}: {caveat}."
    if any(used.estimated for found in estimates for used in found.inputs.values()):
        yield "Estimated times are the nearest measured topology's, adjusted to the round trip."


def _caveats(found: Estimate) -> Iterator[str]:
    """Yield the reasons to trust an estimate less."""
    if found.modelled_only:
        yield "modelled only; Kessai cannot run this layout, so no drill has tested it"
    if found.omitted_s > found.downtime_s / 20:
        advice = "" if found.usable else "; do not use this estimate"
        yield f"{format_duration(found.omitted_s)} in states that are not modelled{advice}"
    if kinds := " or ".join(found.silent_unknown):
        yield f"optimistic; a {kinds} that hangs or vanishes counts as a crash"


def details(found: Estimate, shared: Assumptions) -> Iterator[str]:
    """Yield the text report of one topology's availability estimate."""
    yield (
        f"{found.name}: {format_duration(found.downtime_s)} downtime per year "
        f"({labels.format_availability(found.availability)}), "
        f"{labels.format_count(found.lost_payments)} lost payments per year"
    )
    yield from _describe_losses(found)
    usual = {key: each.value for key, each in shared.inputs().items()}
    for key, own in found.inputs.items():
        if not labels.is_failover_time(key) and own.value != usual.get(key):
            yield f"  own assumption: {key} = {labels.format_input(key, own.value)}"
    if rebuild := found.inputs.get("ledger.rebuild_s"):
        yield f"  assumed: a server takes {format_duration(rebuild.value)} to copy the ledger"
    if found.planned_stop_s:
        yield f"  {format_duration(found.downtime_s - found.planned_stop_s)} without planned stops"
    if found.reduced_service_s:
        yield f"  plus {format_duration(found.reduced_service_s)} with only some services"
    failovers = [each for key, each in found.inputs.items() if key.startswith("failover.")]
    for origin, count in Counter(map(_origin, failovers)).items():
        yield f"  {count} of {len(failovers)} failover times are {origin}"
    yield "  largest contributors:"
    for each in found.contributors[:_ROWS]:
        yield f"    {format_duration(each.downtime_s):>9}  {labels.causes_label(each.causes).en}"
    if found.sensitivity:
        yield "  downtime with an input halved and doubled:"
    swings = [abs(row.doubled_s - row.halved_s) for row in found.sensitivity[:_ROWS]]
    for row, swing in zip(found.sensitivity, swings, strict=False):
        bar, used = "#" * max(1, round(_BAR_WIDTH * swing / swings[0])), found.inputs[row.input]
        yield (
            f"    {format_duration(row.halved_s):>9}  {bar:<{_BAR_WIDTH}}  "
            f"{format_duration(row.doubled_s):>9}  {row.input} = "
            f"{labels.format_input(row.input, used.value)} "
            f"({_origin(used)})"
        )


def _describe_losses(found: Estimate) -> Iterator[str]:
    """Yield the lines about expected data loss and time with a single copy."""
    if found.loss_events:
        size = labels.format_count(found.lost_payments / found.loss_events)
        years = labels.format_interval(found.loss_events)
        yield f"  that is the long-run mean of one loss in {years} years, of {size} payments"
    if found.lost_by_disk_loss:
        yield f"  disk loss accounts for {labels.format_count(found.lost_by_disk_loss)} a year"
    if found.unprotected_site_losses:
        years = labels.format_interval(found.unprotected_site_losses)
        yield f"  once in {years} years, the active site is lost while the standby is out of sync"
    if found.single_copy_s:
        alone = format_duration(found.single_copy_s)
        yield f"  risk: for {alone} a year, payments are approved on a single disk"
