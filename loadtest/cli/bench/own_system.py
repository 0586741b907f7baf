"""`kessai bench system`: what one process of `load --system` can send, beside Locust and k6."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import click

from deploy.cli import params
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import cli_errors
from deploy.signals import interrupt_on_signals
from loadtest.bench.output import format_spread, format_table
from loadtest.bench.system import BASELINE, EMPTY, PEER, Measurement, list_cases, measure
from loadtest.bench.system_clients import serving
from loadtest.cli.machine_check import warn_if_busy

_Results = Mapping[str, Sequence[Measurement]]
_COLUMNS: Final = (
    ("rate", "requests/s", ",.0f"),
    ("sender_cpu_us", "sender's CPU, us", ",.0f"),
    ("total_cpu_us", "all CPU, us", ",.0f"),
    ("memory_mib", "memory, MiB", ",.0f"),
    ("added_p50_ms", "added to p50, ms", ",.1f"),
)


@click.command("system", context_settings={"show_default": True})
@click.option("--rounds", type=params.Integer(min=1), default=5, help="Repetitions of each case.")
@click.option(
    "--seconds",
    type=params.Duration(min_open=True, max=60),
    default=4.0,
    help="Length of one measurement.",
)
@click.option(
    "--warm-up", type=params.Duration(max=60), default=1.0, help="Unmeasured load after each start."
)
@click.option(
    "--rate",
    type=params.Number(min=10, max=100_000),
    default=300,
    help="Payments per second for the empty client.",
)
@click.option(
    "--baseline",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Also run the empty client and the HTTP clients from this other checkout.",
)
@json_option
def bench_system(
    rounds: int, seconds: float, warm_up: float, rate: float, baseline: Path | None, as_json: bool
) -> None:
    """Measure `load --system` beside Locust and k6.

    No cluster is needed. aiohttp is measured if it is installed, and k6 if it is on the PATH.
    """
    cases = list(list_cases(rate, warm_up + seconds, baseline))
    results: dict[str, list[Measurement]] = {case.name: [] for case in cases}
    warn_if_busy()
    with cli_errors(), interrupt_on_signals(), serving() as server:
        for number in range(1, rounds + 1):
            for case in cases if number % 2 else reversed(cases):
                click.echo(f"round {number}/{rounds}: {case.name}", err=True)
                try:
                    results[case.name].append(measure(case, server, warm_up, seconds))
                except OSError as problem:
                    raise click.ClickException(f"{case.name}: {problem}") from problem
    print_result(as_json, {"rounds": results}, *_conclude(results), *_tabulate(results))


def _conclude(results: _Results) -> Iterator[str]:
    """Yield the ratios, each of which compares measurements of the same round."""

    def ratio(name: str, to: str, field: str) -> str:
        pairs = zip(results[name], results[to], strict=True)
        values = [getattr(ours, field) / max(1, getattr(theirs, field)) for ours, theirs in pairs]
        return format_spread(values, ".2f")

    senders = {
        "http.client": "Kessai with http.client",
        "aiohttp": "Kessai with aiohttp",
        "k6": "k6",
    }
    for name, sender in senders.items():
        if name in results:
            yield f"{sender} reaches {ratio(name, PEER, 'rate')} times the rate of {PEER}."
        else:
            yield f"{name} is not installed, and was not measured."
        if name + BASELINE in results:
            yield f"{sender} reaches {ratio(name, name + BASELINE, 'rate')} times the baseline's."
    if (baseline := EMPTY + BASELINE) in results:
        yield (
            f"A payment takes {ratio(EMPTY, baseline, 'sender_cpu_us')} times the baseline's CPU "
            f"time in the sender, and {ratio(EMPTY, baseline, 'total_cpu_us')} in all processes."
        )


def _tabulate(results: _Results) -> Iterator[str]:
    yield "\nMedian (min to max) of all rounds. CPU time is per request."
    rows = [["", *(heading for _, heading, _ in _COLUMNS)]]
    for name, rounds in results.items():
        rows.append([name])
        for field, _, form in _COLUMNS:
            values = [getattr(measurement, field) for measurement in rounds]
            rows[-1].append("" if None in values else format_spread(values, form))
    yield from format_table(rows)
