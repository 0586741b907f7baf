"""`kessai audit`: do all replicas hold the same, now and while terminals are settling?"""

from __future__ import annotations

import sys
import time
from contextlib import suppress

import click
import msgspec

from deploy.audit import ClusterAudit
from deploy.audit import audit as audit_cluster
from deploy.cli import params
from deploy.cli.options import told, topology_option
from deploy.topology import Topology


@click.command()
@topology_option
@click.option(
    "--every",
    "every_s",
    type=params.Duration(),
    default=5.0,
    show_default=True,
    help="Seconds between rounds.",
)
@click.option(
    "--for",
    "for_s",
    type=params.Duration(),
    default=0.0,
    help="Go on, round after round, for so many seconds.",
)
@click.option("--json", "as_json", is_flag=True, help="For programs: one JSON document a round.")
def audit(
    topology: Topology,
    every_s: float,
    for_s: float,
    as_json: bool,
) -> None:
    """Compare log, ledger and totals of all replicas at one index.

    Exit status 0: all of them were compared (in every round), and all the same.
    """
    endpoints = topology.control_endpoints
    rounds = agreed = 0
    end = time.monotonic() + for_s
    with suppress(KeyboardInterrupt):
        while True:
            next_round = time.monotonic() + every_s
            with told():
                found = audit_cluster(endpoints)
            rounds += 1
            agreed += found.ok
            if as_json:
                click.echo(msgspec.json.encode({**msgspec.to_builtins(found), "ok": found.ok}))
            else:
                click.echo(line(found, len(endpoints)))
            if next_round > end:
                break
            time.sleep(max(0.0, next_round - time.monotonic()))
    if for_s and not as_json:
        click.echo(f"{agreed} of {rounds} rounds: all replicas agree")
    sys.exit(0 if rounds and agreed == rounds else 1)


def line(found: ClusterAudit, replicas: int) -> str:
    """One round in one line; a replica that could not be compared is no agreement."""
    words = [time.strftime("%H:%M:%S"), f"index {found.index}"]
    if found.replicas:
        first = found.replicas[0]
        words += [f"log {first.chain_hash[:16]}", f"{first.records} records"]
    compared = f"{len(found.replicas)} of {replicas} compared"
    if found.problems:
        words += [compared, "WRONG: " + "; ".join(found.problems)]
    elif found.ok:
        words.append(f"all {replicas} agree")
    else:
        words += [compared, "NOT PROVEN"]
    words += [f"{name} {why}" for name, why in found.silent.items()]
    return "  ".join(words)
