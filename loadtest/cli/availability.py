"""`kessai availability`: yearly downtime from assumptions and stored drill results."""

import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

import click
from msgspec.structs import replace

from coordinator.runtime.installation import doc_path, docs_epilog
from deploy.cli import params
from deploy.cli.errors import CannotRunError
from deploy.cli.extras import require
from deploy.cli.json_output import json_option, print_result
from deploy.inputs.values import InputError
from deploy.plurals import count_of
from deploy.topology import Topology, TopologyError, find
from deploy.topology.loader import ThreeSitesError
from loadtest.availability import majority
from loadtest.availability.assumptions import (
    DEFAULTS,
    Assumptions,
    Business,
    Prices,
    Targets,
    load_assumptions,
)
from loadtest.availability.comparison import (
    OLD_SERVERS,
    assumptions_for,
    assumptions_with_old_servers,
    check_topology_names,
    majority_alternative,
    with_nearest_measurements,
)
from loadtest.availability.measurements import SHIPPED, MeasuredTopology, load_measurements
lazy from loadtest.availability import text
lazy from loadtest.availability.estimate import estimate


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
    help="The directory of a `kessai review`. Default: the published review.",
)
@click.option(
    "--rtt-ms",
    type=params.Duration("ms", max=1000),
    help="Round-trip time between the sites. Default: the review's, or the topology's rtt_ms.",
)
@click.option("--details", is_flag=True, help="Add each topology's causes and sensitive inputs.")
@click.option("--template", is_flag=True, help="Print the built-in assumptions, to edit as FILE.")
@json_option
def availability(
    file: Path | None,
    names: tuple[str, ...],
    results: Path,
    rtt_ms: float | None,
    details: bool,
    template: bool,
    as_json: bool,
) -> None:
    """Estimate yearly downtime and lost payments for each topology.

    FILE holds your failure rates, repair times and maintenance. Nothing is started:
    failover times come from a stored review.
    """
    if template:
        click.echo(DEFAULTS.read_bytes(), nl=False)
        return
    require("review")
    try:
        assumptions = load_assumptions(file)
        stored = load_measurements(results)
        chosen = [_select(name, stored, rtt_ms) for name in names or _reviewed_names(stored)]
        check_topology_names([*chosen, *stored], assumptions)
        rates = [_rates_for(each, assumptions, stored) for each in chosen]
        estimates = [
            estimate(each.name, each.topology, its_rates, each.measured)
            for each, its_rates in zip(chosen, rates, strict=True)
        ]
    except (InputError, TopologyError) as problem:
        raise CannotRunError(str(problem)) from problem
    source = "from the published review (see --results)" if results == SHIPPED else results
    lines = [
        *text.summary_table(estimates, [each.topology for each in chosen]),
        "",
        'A "-" means no standby site (round trip), or no loss in the model (data loss).',
        f"Suffixes such as -async and -3-copies: see {doc_path('topology.md')}#derived-topologies",
        *text.notes(estimates),
        f"Failure rates: {_describe_rates(file, rates)}.",
        f"Failover times: {source}.",
    ]
    if details:
        for each in estimates:
            lines += ["", *text.details(each, assumptions)]
    else:
        lines.append("--details shows lost payments, the causes, and the inputs that matter most.")
    print_result(as_json, {"format": 1, "estimates": estimates}, *lines)
    for warning in _unused_tables(file, assumptions):
        click.echo(f"warning: {warning}", err=True)


def _reviewed_names(stored: Sequence[MeasuredTopology]) -> list[str]:
    """Return the names of the topologies in `stored`, plus the default majority-quorum one.

    The latter is added only if some stored topology names a design.
    """
    alternatives = [majority.DEFAULT_NAME] if any(each.design for each in stored) else []
    return [*(each.name for each in stored), *alternatives]


def _select(
    name: str, stored: Sequence[MeasuredTopology], rtt_ms: float | None
) -> MeasuredTopology:
    """Look up a topology by name or path, and attach its failover times from `stored`, if any."""
    moved = {
        each.name: with_nearest_measurements(
            each.name, _with_round_trip(each.topology, rtt_ms), [each]
        )
        for each in stored
    }
    if found := moved.get(name) or moved.get(name.removesuffix(OLD_SERVERS)):
        return replace(found, name=name)
    if layout := majority.parse_layout(name):
        return majority_alternative(majority.name_of(layout), layout, list(moved.values()))
    try:
        topology = find(name)
    except ThreeSitesError as problem:
        hint = f"to model a majority quorum over three locations, use -t {majority.DEFAULT_NAME}"
        raise TopologyError(f"{problem}; {hint}") from problem
    return with_nearest_measurements(name, _with_round_trip(topology, rtt_ms), stored)


def _with_round_trip(topology: Topology, rtt_ms: float | None) -> Topology:
    """Apply `--rtt-ms` to a topology, if it has two sites."""
    if rtt_ms is None or len(topology.sites) == 1:
        return topology
    return replace(topology, rtt_ms=rtt_ms)


def _rates_for(
    subject: MeasuredTopology, assumptions: Assumptions, stored: Sequence[MeasuredTopology]
) -> Assumptions:
    """Return a topology's assumptions; for `NAME-old-servers`, with the review's server rate."""
    by_name = {each.name: each for each in stored}
    base = by_name.get(subject.name.removesuffix(OLD_SERVERS))
    if base and subject.name not in by_name:
        return assumptions_with_old_servers(base, stored[0], assumptions)
    return assumptions_for(subject, assumptions)


def _unused_tables(file: Path | None, assumptions: Assumptions) -> Iterator[str]:
    """Yield a warning if the file has targets or prices, which only a review applies."""
    has_own_prices = any("prices" in tables for tables in assumptions.topology.values())
    tables = replace(assumptions.targets, peak_per_s=None), assumptions.prices, assumptions.business
    if tables != (Targets(), Prices(), Business()) or has_own_prices:
        yield (
            "[business], [prices] and every target but the peak are not used here; apply them with "
            f"`kessai review --published --assumptions {shlex.quote(str(file))}`"
        )


def _describe_rates(file: Path | None, used: Sequence[Assumptions]) -> str:
    """Say how many inputs are the user's own. A copy of a built-in value is still illustrative."""
    built_in = load_assumptions().inputs()
    own = {
        key
        for each in used
        for key, value in each.inputs().items()
        if key in each.sources and value != built_in.get(key)
    }
    illustrative = "illustrative built-in assumptions (see --template)"
    if not (file and own):
        return illustrative
    return f"{count_of(len(own), 'value')} from {file}; any others are {illustrative}"
