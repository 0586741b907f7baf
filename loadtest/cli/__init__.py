"""The commands that use, try and doubt a cluster, from `demo` to `bench`."""

from __future__ import annotations

import click

from loadtest.cli import (
    bench,
    bench_audit,
    compare,
    console,
    cutover,
    drill,
    load,
    model,
    mutants,
    pay,
    report,
    simulate,
)

commands: list[click.Command] = [
    drill.demo,
    pay.pay,
    pay.inquire,
    pay.reverse,
    load.load,
    drill.capacity,
    drill.drill,
    compare.compare,
    console.console,
    cutover.cutover,
    report.report,
    report.verify,
    simulate.sim,
    mutants.mutants,
    model.model,
    bench.bench,
    bench_audit.bench_audit,
]
