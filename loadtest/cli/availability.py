"""`kessai availability`: yearly downtime from assumptions and stored drill results."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
import msgspec

from coordinator.runtime.installation import docs_epilog
from deploy.cli.errors import CannotRunError
from deploy.cli.extras import require
from deploy.cli.json_output import json_option, print_result
from deploy.inputs.values import InputError
from deploy.topology import TopologyError, find, inherit_defaults
from deploy.topology.loader import ThreeSitesError
from loadtest.availability import labels, majority
from loadtest.availability.assumptions import DEFAULTS, Assumptions, load_assumptions
from loadtest.availability.comparison import assumptions_for, majority_alternative, unused_overrides
from loadtest.availability.labels import format_duration
from loadtest.availability.measurements import SHIPPED, MeasuredTopology, load_measurements

if TYPE_CHECKING:
    from loadtest.availability.estimate import Estimate

_ROWS: Final = 4
_BAR_WIDTH: Final = 12


@click.command(epilog=docs_epilog("availability.md"))
@click.argument("file", required=False, type=click.Path(path_type=Path))
@click.option(
    "--topology",
    "-t",
    "names",
    multiple=True,
    metavar="NAME",
    help="A topology of the review, a built-in one, a file, or a majority quorum over three "
    f"locations such as {majority.DEFAULT_NAME}. Repeatable. Default: the review's and that one.",
)
@click.option(
    "--results",
    type=click.Path(path_type=Path),
    default=SHIPPED,
    help="The directory of a `kessai review`. Default: the built-in results.",
)
@click.option("--template", is_flag=True, help="Print the built-in assumptions, to edit as FILE.")
@json_option
def availability(
    file: Path | None, names: tuple[str, ...], results: Path, template: bool, as_json: bool
) -> None:
    """Estimate yearly downtime and lost payments for each topology.

    FILE holds your failure rates, repair times and maintenance. Nothing is started:
    failover times come from a stored review.
    """
    if template:
        click.echo(DEFAULTS.read_text(encoding="utf-8"), nl=False)
        return
    require("review")
    from loadtest.availability.estimate import estimate

    try:
        assumptions, stored = load_assumptions(file), load_measurements(results)
        chosen = [_select(name, stored) for name in names or _reviewed_names(stored)]
        estimates = [
            estimate(each.name, each.topology, assumptions_for(each, assumptions), each.measured)
            for each in chosen
        ]
    except (InputError, TopologyError) as problem:
        raise CannotRunError(str(problem)) from problem
    for warning in unused_overrides([*chosen, *stored], assumptions):
        click.echo(f"warning: {warning}", err=True)
    print_result(
        as_json,
        {"format": 1, "estimates": estimates},
        *(line for each in estimates for line in _describe(each, assumptions)),
        "Lost payments are approved payments that a forced failover or a restore discards.",
        "Their yearly figure is a long-run mean of rare, large losses: most years have none.",
        f"Failure rates: {file or 'illustrative built-in assumptions (see --template)'}.",
        f"Failover times: {'built in (see --results)' if results == SHIPPED else results}.",
    )


def _reviewed_names(stored: Sequence[MeasuredTopology]) -> list[str]:
    """Return the names of the topologies in `stored`, plus the default majority-quorum one.

    The latter is added only if some stored topology names a design.
    """
    alternatives = [majority.DEFAULT_NAME] if any(each.design for each in stored) else []
    return [*(each.name for each in stored), *alternatives]


def _select(name: str, stored: Sequence[MeasuredTopology]) -> MeasuredTopology:
    """Look up a topology by name or path, and attach its failover times from `stored`, if any."""
    for each in stored:
        if each.name == name:
            return each
    if layout := majority.parse_layout(name):
        return majority_alternative(majority.name_of(layout), layout, stored)
    try:
        topology = find(name)
    except ThreeSitesError as problem:
        hint = f"to model a majority quorum over three locations, use -t {majority.DEFAULT_NAME}"
        raise TopologyError(f"{problem}; {hint}") from problem
    for each in stored:
        if each.topology == inherit_defaults(topology, each.topology):
            return msgspec.structs.replace(each, name=name)
    return MeasuredTopology(name, topology, {})


def _describe(found: Estimate, shared: Assumptions) -> Iterator[str]:
    """Yield the text report of one topology's availability estimate."""
    yield (
        f"{found.name}: {format_duration(found.downtime_s)} downtime per year "
        f"({labels.format_availability(found.availability)}), "
        f"{labels.format_count(found.lost_payments)} lost payments per year"
    )
    if found.modelled_only:
        yield "  modelled only: Kessai cannot run this layout, so no drill has tested it"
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
    if found.omitted_s > found.downtime_s / 20:
        advice = "; do not use this estimate" * (not found.usable)
        omitted = format_duration(found.omitted_s)
        yield f"  warning: {omitted} in states that are not modelled{advice}"
    failovers = [each for key, each in found.inputs.items() if key.startswith("failover.")]
    yield f"  {sum(e.measured for e in failovers)} of {len(failovers)} failover times are measured"
    if kinds := " or ".join(found.silent_unknown):
        yield f"  optimistic: a {kinds} that hangs or vanishes has no figure and counts as a crash"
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
            f"({'measured' if used.measured else 'assumed'})"
        )
    yield ""


def _describe_losses(found: Estimate) -> Iterator[str]:
    """Yield the lines about expected data loss and time with a single copy."""
    if found.loss_events:
        size = labels.format_count(found.lost_payments / found.loss_events)
        years = labels.format_interval(found.loss_events)
        yield f"  that is one loss in {years} years, of {size} payments on average"
    if found.lost_by_disk_loss:
        yield f"  disk loss accounts for {labels.format_count(found.lost_by_disk_loss)} a year"
    if found.single_copy_s:
        alone = format_duration(found.single_copy_s)
        yield f"  risk: for {alone} a year, payments are approved on a single disk"
