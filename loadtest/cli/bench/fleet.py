"""`kessai bench fleet`: the return of many terminals after a failover."""

import sys
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

import click
import msgspec

from coordinator.runtime.open_files import raise_file_limit
from deploy.cli import params
from deploy.cli.json_output import json_option, print_result
from deploy.cli.options import TopologyFile, cli_errors
from deploy.local.kinds import Kind
from deploy.plurals import count_of
from deploy.topology import PLAIN, Firewall, Topology
from loadtest.bench.clusters import cluster_target, enter_namespace
from loadtest.bench.fleet import FleetPlan, FleetRound, measure
from loadtest.bench.light_terminal import DIALLING
from loadtest.bench.output import format_spread
from loadtest.cli.machine_check import warn_if_busy

_OTHER_FILES: Final = 256
_SPARE_S: Final = 60.0
_CPU_PER_TERMINAL_S: Final = 0.02
"""For the default timeout: several times what a handshake and a first payment cost a leader."""

_ROWS: Final = (
    ("paid", "terminals that paid", ",.0f"),
    ("half_paid_s", "time until half had paid, s", ".1f"),
    ("all_paid_s", "time until all had paid, s", ".1f"),
    ("dials_per_terminal", "dials per terminal", ".2f"),
    ("handshakes_per_terminal", "handshakes per terminal", ".2f"),
    ("connected_p50_ms", "connected terminal's p50, ms", ",.0f"),
    ("connected_max_ms", "connected terminal's max, ms", ",.0f"),
    ("waiting_handshakes", "most handshakes waiting", ",.0f"),
    ("leader_memory_mib", "leader's peak memory, MiB", ",.0f"),
    ("leader_cpu_s", "leader's CPU time, s", ".1f"),
    ("client_cpu_s", "client's CPU time, s", ".1f"),
)


@click.command("fleet", context_settings={"show_default": True})
@click.option(
    "--topology", "-t", type=TopologyFile(), default="renewed-3node", help="The cluster to start."
)
@click.option(
    "--terminals",
    type=params.Integer(1, 10_000),
    default=1000,
    help="Terminals, each with its own connection and certificate.",
)
@click.option(
    "--client",
    type=params.Choice(list(DIALLING)),
    default="current",
    help="Dial like this client. That of 0.4.0 abandons a connection attempt after 1 s.",
)
@click.option(
    "--node-cpu", type=params.Number(min=0.05), metavar="CORES", help="Limit each node's CPU."
)
@click.option(
    "--connection-rate",
    type=params.Integer(0, 100_000),
    metavar="PER_S",
    help="Add a firewall that admits this many new connections to each node; 0 for none. "
    "Default: as in the topology.",
)
@click.option("--rounds", type=params.Integer(min=1), default=3, help="Failovers to measure.")
@click.option(
    "--timeout",
    type=params.Duration(min_open=True),
    help="How long the terminals may take to pay. "
    "Default: a minute, and more for a larger fleet, a lower rate or less CPU.",
)
@json_option
def bench_fleet(
    topology: Topology,
    terminals: int,
    client: str,
    node_cpu: float | None,
    connection_rate: int | None,
    rounds: int,
    timeout: float | None,
    as_json: bool,
) -> None:
    """Measure how fast terminals return after a failover.

    Each round kills the leader of a new temporary cluster. Exit status 1 if a terminal does not pay
    in time, or if the cluster fails over a second time.
    """
    if topology.postgres or topology.tls == PLAIN or len(topology.nodes) < 2:
        raise click.UsageError("--topology needs the embedded engine, TLS and at least two nodes")
    file_limit = raise_file_limit()
    if terminals + _OTHER_FILES > file_limit:
        raise click.ClickException(
            f"{terminals:,} terminals need more open files than the limit of {file_limit:,}; "
            "raise `ulimit -Hn`, or lower --terminals"
        )
    own_rate = topology.firewall.new_connections_per_s if topology.firewall else 0
    if connection_rate is None:
        connection_rate = own_rate
    firewall_note = _describe_firewall(connection_rate, own_rate)
    firewall_or_none = Firewall(connection_rate) if connection_rate else None
    topology = msgspec.structs.replace(topology, firewall=firewall_or_none)
    kind = Kind.NETNS if connection_rate else Kind.PROCESSES
    admission_s = terminals * _CPU_PER_TERMINAL_S / min(node_cpu or 1.0, 1.0)
    if connection_rate:
        admission_s = terminals / connection_rate
    plan = FleetPlan(terminals, DIALLING[client], node_cpu, timeout or admission_s + _SPARE_S)
    log = partial(click.echo, err=True)
    results: list[FleetRound] = []
    with cli_errors():
        if kind is Kind.NETNS:
            enter_namespace([topology], log)
        warn_if_busy()
        for number in range(1, rounds + 1):
            with cluster_target("cluster", topology, log, kind=kind).start() as ready:
                cluster = ready().cluster
                assert cluster is not None
                results.append(measure(cluster, plan))
            log(f"round {number}/{rounds}: {results[-1].paid:,} of {terminals:,} terminals paid")
    limit = f", {node_cpu:g} cores per node" if node_cpu else ""
    admitted = f"{connection_rate:,} connections/s" if connection_rate else "no firewall"
    print_result(
        as_json,
        {
            "terminals": terminals,
            "client": client,
            "node_cpu": node_cpu,
            "connection_rate": connection_rate,
            "rounds": results,
        },
        f"{_conclude(results, plan, connection_rate)} {firewall_note}",
        f"\n{topology.cluster}, {client} client{limit}, {admitted}: "
        f"median (min to max) of {count_of(rounds, 'round')}",
        *_lines(results),
    )
    has_failed = any(each.paid < terminals or each.second_failover for each in results)
    sys.exit(1 if has_failed else 0)


def _describe_firewall(rate: int, own_rate: int) -> str:
    """Say whether the measured firewall was the topology's. A rate of 0 means none."""
    if not rate:
        return "The topology's firewall was removed." if own_rate else "No firewall was added."
    if rate == own_rate:
        return f"No firewall was added; the topology's admits {rate:,} connections/s."
    return f"A firewall of {rate:,} connections/s was added."


def _conclude(results: Sequence[FleetRound], plan: FleetPlan, connection_rate: int) -> str:
    """Say whether the fleet returned, or else what ended the round."""
    fleet = count_of(plan.terminals, "terminal")
    if any(result.second_failover for result in results):
        cause = "a second failover ended a round"
    elif any(result.paid < plan.terminals for result in results):
        cause = f"not all had paid after {plan.timeout_s:g} s (--timeout)"
        if 0 < connection_rate * plan.timeout_s < plan.terminals:
            return (
                f"The firewall cannot admit {fleet} in {plan.timeout_s:g} s at "
                f"{connection_rate:,} a second. Raise --timeout or --connection-rate."
            )
    else:
        slowest_s = max(result.all_paid_s or 0.0 for result in results)
        return f"The new leader took {fleet} within {slowest_s:.1f} s."
    option = "--connection-rate" if connection_rate else "--terminals"
    return f"The new leader did not take {fleet}: {cause}. Lower {option} to find its limit."


def _lines(results: Sequence[FleetRound]) -> Iterator[str]:
    """Yield a line for each figure. One that a round did not reach gets no median."""
    for field, label, form in _ROWS:
        values = [getattr(result, field) for result in results]
        if None in values:
            yield f"{label:30}not reached in {values.count(None)} of {len(results)} rounds"
        else:
            yield f"{label:30}{format_spread(values, form)}"
    failovers = sum(result.second_failover for result in results)
    yield f"{'second failover':30}in {failovers} of {len(results)} rounds"
