"""`kessai bench backup`: backup and restore against ledger size, and the cost in throughput."""

import shutil
from collections.abc import Iterator
from functools import partial
from statistics import median
from typing import Final

import click
from msgspec.structs import replace

from deploy.cli import extras, params
from deploy.cli.backup_options import scratch_folder
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import TopologyFile
from deploy.topology import Topology
from loadtest.bench.backup import (
    NO_BACKUP,
    BackupBenchmark,
    BackupResult,
    DeletionResult,
    with_retention,
)
from loadtest.bench.clusters import cluster_target
from loadtest.cli.machine_check import warn_if_busy

_BYTES_PER_RECORD: Final = 350


@click.command("backup", context_settings={"show_default": True})
@click.option(
    "--records",
    "sizes",
    type=params.Integer(min=1),
    multiple=True,
    default=(100_000, 1_000_000),
    help="Ledger size; repeat the option to compare sizes.",
)
@click.option(
    "--rounds",
    type=params.Integer(min=0),
    default=3,
    help="Interleaved rounds of throughput measurement, at the first size.",
)
@click.option(
    "--seconds", type=params.Duration(min=0.1), default=20, help="Length of each measurement."
)
@click.option("--verify", is_flag=True, help="Also time `backup verify`.")
@click.option(
    "--deletion",
    is_flag=True,
    help="Instead, measure payments while retention deletes a ledger of the largest size.",
)
@click.option(
    "--topology", "-t", type=TopologyFile(), default="one-site-3node", help="The cluster to start."
)
@json_option
def bench_backup(
    sizes: tuple[int, ...],
    rounds: int,
    seconds: float,
    verify: bool,
    topology: Topology,
    as_json: bool,
    deletion: bool = False,
) -> None:
    """Measure the time, memory and throughput cost of backups.

    The restore is from a snapshot, and lasts until the wiped cluster has a leader again.
    """
    extras.require("backup")
    if topology.postgres or topology.hosts:
        raise click.UsageError("--topology must be a local one with the embedded engine")
    warn_if_busy()
    log, results = partial(click.echo, err=True), list[BackupResult]()
    needed = max(sizes) * _BYTES_PER_RECORD * (len(topology.nodes) + 2)
    if deletion and not rounds:
        raise click.UsageError("--deletion needs at least one of --rounds")
    topology = with_retention(topology) if deletion else replace(topology, retention=None)
    for size in [max(sizes)] if deletion else sizes:
        if results:  # a failure at this size must not lose the last one's results
            log("\n".join(_describe(results[-1])))
        with scratch_folder(None) as folder:
            if shutil.disk_usage(folder).free < needed:
                raise click.ClickException(f"this needs {needed / 1e9:,.1f} GB in {folder.parent}")
            log(f"building a ledger of {size:,} records")
            with cluster_target("backup", topology, log, size).start() as ready:
                benchmark = BackupBenchmark(ready, folder, log)
                if deletion:
                    result = benchmark.run_deletion(size, rounds, seconds)
                    print_result(as_json, {"deletion": result}, *_describe_deletion(result))
                    return
                results.append(
                    benchmark.run(size, 0 if results else rounds, seconds, verify=verify)
                )
    print_result(as_json, {"ledgers": results}, *(line for r in results for line in _describe(r)))


def _describe_deletion(result: DeletionResult) -> Iterator[str]:
    """Yield the text report of the benchmark of deletion."""
    for label, metric in (("requests/s", "rate"), ("p99 ms", "p99_ms")):
        without, deleting = (
            [getattr(each, metric) for each in side] for side in (result.without, result.deleting)
        )
        ratios = [a / b for a, b in zip(deleting, without, strict=True)]
        yield (
            f"{label:12}{median(without):8,.1f} without, {median(deleting):8,.1f} while deleting  "
            f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        )
    rates = result.deleted_per_s
    yield f"deleted/s   {median(rates):8,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"
    yield from (f"repeated {each}" for each in result.repeated)


def _describe(result: BackupResult) -> Iterator[str]:
    """Yield the text report of the backup benchmark for one ledger size."""
    yield (
        f"{result.records:,} records: snapshot {result.snapshot_bytes / 2**20:,.1f} MiB, "
        f"{result.stored_bytes / 2**20:,.1f} MiB stored; node peak {result.node_peak_mib:.0f} MiB"
    )
    for name, usage in result.commands.items():
        yield f"  {name:22}{usage.seconds:8.1f} s  peak {usage.peak_mib:.0f} MiB"
    for mode, rates in result.throughput.items():
        ratios = [a / b for a, b in zip(rates, result.throughput[NO_BACKUP], strict=True)]
        yield (
            f"  {mode:22}{median(rates):8,.0f} requests/s  ratio {median(ratios):.2f} "
            f"({min(ratios):.2f} to {max(ratios):.2f})"
        )
    yield from (f"  repeated {each}" for each in result.repeated)
