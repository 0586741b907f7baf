"""Runs two PostgreSQL servers, and moves a service between them. See `./ctl --help`.

The database without the service follows the other by logical replication. A move turns that
around, so the same steps serve a cutover and its rollback.
"""

import secrets
import sys
import time
from collections import Counter

import click

from deploy.local.postgres import programs
from loadtest.examples import servers
from loadtest.examples.control import SYSTEMS, Case, Counts, Demo, Example, command_line
from loadtest.examples.cutover.database import PASSWORD, Database

CASES = Case("hasty", "service", "fail"), Case("careful", "service", "pass")
DEMOS = {"rehearsal": Demo("rehearsal.toml", CASES)}
RESTART_S = 2

database_argument = click.argument("name", metavar="old|new", type=click.Choice(SYSTEMS))


def move_carefully(source: Database, target: Database) -> None:
    """Payments wait for a moment, and none is left behind."""
    source.drain()
    if not source.is_copied(within_s=30):
        source.open()
        raise click.ClickException(f"{target.name} has not caught up, so {source.name} serves on")
    target.stop_following()
    source.follow(target)
    target.open()


def move_hastily(source: Database, target: Database) -> None:
    """Payments hardly wait, but open connections go on paying into the source."""
    target.stop_following()
    source.follow(target)
    target.open()
    time.sleep(RESTART_S)  # until the service has been restarted
    source.drain()


def find_roles() -> tuple[Database, Database]:
    """Return the database that has the service, and the other."""
    old, new = map(Database, SYSTEMS)
    return (old, new) if old.is_serving else (new, old)


def start() -> None:
    """Start both servers, with the service on the old one. Missing programs are downloaded."""
    programs.find(click.echo)
    PASSWORD.write_text(secrets.token_hex())
    old, new = map(Database, SYSTEMS)
    old.start()
    new.start()
    new.follow(old)
    old.open()


def stop() -> None:
    """Kill both servers."""
    for name in SYSTEMS:
        Database(name).crash()
    servers.kill_all()


def is_healthy(_: str) -> bool:
    """Whether the other database follows the one that has the service, and has caught up."""
    return find_roles()[0].is_copied()


def count(_: str) -> Counts:
    """Count the sales that only one of the two databases has."""
    sales = "SELECT id FROM charges WHERE sale IS NULL"
    old, new = (Counter(Database(name).run(sales)) for name in SYSTEMS)
    return Counts(len(old.keys() ^ new.keys()), sum(rows > 1 for rows in (old | new).values()))


example = Example(
    start=start, stop=stop, is_healthy=is_healthy, count=count, demos=DEMOS, systems=("service",)
)
ctl = command_line(example, __file__)


@ctl.command()
@database_argument
@click.option("--hasty", is_flag=True, help="Switch first, and drain afterwards.")
def move(name: str, hasty: bool) -> None:
    """Move the service to a database."""
    source, target = find_roles()
    if source.name == name:
        raise click.ClickException(f"{name} has the service already")
    (move_hastily if hasty else move_carefully)(source, target)


@ctl.command()
@database_argument
def serves(name: str) -> None:
    """Exit with 0 if this database has the service, and otherwise with 1."""
    sys.exit(0 if Database(name).is_serving else 1)


if __name__ == "__main__":
    ctl(prog_name="./ctl")
