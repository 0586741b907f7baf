"""Runs two Patroni clusters on one etcd, and crashes their primaries. See `./ctl --help`.

Each cluster has a primary and a standby. They differ only in Patroni's `synchronous_mode`.
Nothing here promotes a standby: Patroni does.

The mode is not strict, so from a failover to the repair even the synchronous cluster has one copy.
`healthy` checks that the standby streams, and not how far it lags.
"""

import secrets
import signal
import time
from functools import partial
from typing import Any

import click
import psycopg

from deploy.local import postmasters
from deploy.local.postgres import programs
from loadtest.examples import servers
from loadtest.examples.control import SYSTEMS, Counts, Demo, Example, command_line, system_argument
from loadtest.examples.postgres.member import Member
from loadtest.examples.postgres.statements import TABLE

DEMOS = {"failover": Demo("failover.toml")}
IS_SYNCHRONOUS = {"old": False, "new": True}
STALL_S = 2


def members(system: str) -> list[Member]:
    """Return the two members of a cluster."""
    return [Member(system, "a"), Member(system, "b")]


def query(system: str, statement: str) -> list[Any]:
    """Run a statement on the primary, and return the first column of its result."""
    dsn = (servers.STATE / f"{system}.dsn").read_text()
    with psycopg.connect(dsn, target_session_attrs="read-write") as database:
        cursor = database.execute(statement)
        return [row[0] for row in cursor] if cursor.description else []


def start() -> None:
    """Start etcd and both clusters, and create their tables. Missing programs are downloaded."""
    programs.find(click.echo)
    start_etcd()
    password = secrets.token_hex()
    for system in SYSTEMS:
        for member in members(system):
            member.configure(password, is_synchronous=IS_SYNCHRONOUS[system])
            member.start()
        addresses = [f"{servers.HOST}:{servers.port_of(member.name)}" for member in members(system)]
        timeouts = "connect_timeout=2&tcp_user_timeout=5000"  # the second is for a vanished host
        dsn = f"postgresql://postgres:{password}@{','.join(addresses)}/postgres?{timeouts}"
        (servers.STATE / f"{system}.dsn").write_text(dsn)
    for system in SYSTEMS:
        servers.wait_until(partial(is_healthy, system), f"the {system} cluster")
        query(system, TABLE)


def start_etcd() -> None:
    """Start an etcd of one member, and wait until it serves."""
    from deploy.local import etcd  # slow to import, and `healthy` runs often

    clients = f"http://{servers.HOST}:{servers.choose_port('etcd')}"
    peers = f"http://{servers.HOST}:{servers.choose_port('etcd-peers')}"
    command = [
        str(etcd.find(report=click.echo)),
        f"--data-dir={servers.STATE / 'etcd'}",
        f"--listen-client-urls={clients}",
        f"--advertise-client-urls={clients}",
        f"--listen-peer-urls={peers}",
        f"--initial-advertise-peer-urls={peers}",
        f"--initial-cluster=default={peers}",
    ]
    servers.start("etcd", command)
    servers.wait_until(lambda: servers.request("etcd", "GET", "/health"), "etcd")


def stop() -> None:
    """Kill etcd, Patroni and PostgreSQL."""
    for system in SYSTEMS:
        for member in members(system):
            member.stop()
    servers.kill_all()


def is_healthy(system: str) -> bool:
    """Whether one member is the primary, and the other streams from it and could replace it.

    That both are running would be too weak a check: a crashed primary comes back with payments
    that the cluster has lost, and keeps them until it is rewound.
    """
    standbys = [member for member in members(system) if not member.is_primary()]
    if len(standbys) != 1:
        return False
    status = standbys[0].status()
    if IS_SYNCHRONOUS[system] and not status.get("sync_standby"):
        return False
    return status.get("replication_state") == "streaming"


def count(system: str) -> Counts:
    """Count the sales that a crashed primary had committed, and that the present one lacks.

    A commit that was never acknowledged is not among them, because its terminal retries it.
    """
    committed: set[str] = set()
    for member in members(system):
        committed |= member.ids_on_kept_disks()
    present = query(system, "SELECT id FROM charges")
    repeated = query(system, "SELECT id FROM charges GROUP BY id HAVING count(*) > 1")
    return Counts(lost=len(committed.difference(present)), duplicate=len(repeated))


example = Example(start=start, stop=stop, is_healthy=is_healthy, count=count, demos=DEMOS)
ctl = command_line(example, __file__)


@ctl.command()
@system_argument
def crash(system: str) -> None:
    """Stall replication for 2 s, then kill the primary and its Patroni."""
    primary = next((member for member in members(system) if member.is_primary()), None)
    if primary is None:
        raise click.ClickException(f"the {system} cluster has no primary")
    # On loopback, a standby hardly lags. The stall stands for a congested link.
    sender_pids = query(system, "SELECT pid FROM pg_stat_replication")
    senders = [backend for backend in primary.backends() if backend.pid in sender_pids]
    postmasters.send(senders, signal.SIGSTOP)
    time.sleep(STALL_S)
    primary.kill()
    primary.keep_disk()


@ctl.command()
@system_argument
def restart(system: str) -> None:
    """Start the crashed member, which Patroni then makes a standby."""
    for member in members(system):
        postmasters.send(member.backends(), signal.SIGCONT)  # `crash` may have been interrupted
        if not member.patroni.running():
            member.start()


if __name__ == "__main__":
    ctl(prog_name="./ctl")
