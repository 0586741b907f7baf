"""Local clusters of the PostgreSQL engine: on the user's database, or with their own Patroni."""

import os
import secrets
import signal
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import ClassVar, Final

import msgspec

from deploy.clusters import ClusterError, database
from deploy.clusters.database import DatabaseStatus
from deploy.clusters.node_client import NodeStatus, leader_of
from deploy.clusters.subprocesses import run_or_raise
from deploy.clusters.waiting import wait_for_process
from deploy.environment import child_environment
from deploy.local.kinds import PATRONI_ABILITIES, POSTGRES_ABILITIES, Kind
from deploy.local.netns import NetnsCluster
from deploy.local.postgres import patroni, programs
from deploy.local.postgres.roles import with_database_roles
from deploy.local.postgres.server import PatroniServer
from deploy.local.processes import ProcessCluster
from deploy.local.program import ProgramFailed
from deploy.operations.database_schema import require_psycopg
from deploy.operations.initialisation import initialise_database
from deploy.topology.postgres import LOCAL_ROLE
from kessai_wire.control_pb2 import MoveReply
from node.postgres.binding import LEDGER_ID_FILE
from node.storage.recovery import DISK

_POLL_INTERVAL_S: Final = 0.25
_REGISTRATION_S: Final = 15.0
_CREATE_DATABASE: Final = r"""
SET synchronous_commit = local; SET log_statement = none; SET log_min_error_statement = panic;
SELECT $$CREATE ROLE {role} LOGIN PASSWORD '{password}'$$ WHERE to_regrole('{role}') IS NULL \gexec
GRANT pg_read_all_stats TO {role};
ALTER ROLE {role} SET log_min_error_statement = panic;
SELECT 'CREATE DATABASE {role} OWNER {role}'
WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = '{role}') \gexec
"""


class PostgresCluster(ProcessCluster):
    """Local nodes whose ledger is in the database that the topology's DSN names."""

    ABLE: ClassVar = POSTGRES_ABILITIES

    def recorded_id(self) -> str:
        """Returns the cluster id saved by an earlier start; "" if there is none.

        Empty also if the nodes await an import, or were unbound from their ledger by hand.
        """
        folders = [self._folder.data(name) for name in self._nodes]
        awaits_import = any((each / DISK).exists() for each in folders)
        # A node that has run here leaves `alive`, so its directory was not lost.
        unbound = all(
            (each / "alive").exists() and not (each / LEDGER_ID_FILE).exists() for each in folders
        )
        return "" if awaits_import or unbound else super().recorded_id()

    def allow_new_ledger(self) -> None:
        """Deletes the saved cluster id files, which allows a start with an empty database."""
        super().allow_new_ledger()
        for name in self._nodes:
            (self._folder.data(name) / LEDGER_ID_FILE).unlink(missing_ok=True)

    def _initialise_ledger(self) -> None:
        """Creates or migrates the PostgreSQL schema, and saves the cluster id that it holds."""
        self.record_id(initialise_database(self))

    def _prepare(self, *, in_use: bool) -> None:
        """Checks that the PostgreSQL driver is installed, and writes the settings."""
        require_psycopg()
        super()._prepare(in_use=in_use)

    def _start_storage(self, wait_s: float) -> None:
        """Initialises the database schema."""
        self._initialise(self.topology)

    def _await_serving(self, wait_s: float) -> None:
        """Waits until every node serves payments. Raises `ProgramFailed`."""

        def problems() -> set[str]:
            """Lists why the nodes that are not serving payments cannot do so yet."""
            return {
                each.reason if each else f"{name} is unreachable"
                for name, each in self._poll_statuses(1.0).items()
                if not (each and each.serving)
            }

        reported: set[str] = set()

        def serving() -> bool:
            """Whether every node serves payments. Prints each new reason for waiting."""
            found = problems()
            if not self.topology.patroni:  # only the user can correct their own database
                for reason in sorted(found - reported):
                    self._report(f"waiting up to {wait_s:.0f} s: {reason}")
                reported.update(found)
            return not found

        if not self.wait(serving, wait_s, _POLL_INTERVAL_S):
            reasons = "; ".join(sorted(problems()))
            raise ProgramFailed(f"not every node serves after {wait_s:.0f} s: {reasons}")

    def _environment(self) -> dict[str, str]:
        """The environment of the cluster's processes.

        With the user's DSN, nodes need the same libpq variables as this command.
        """
        libpq = {name: value for name, value in os.environ.items() if name.startswith("PG")}
        return child_environment() | ({} if self.topology.patroni else libpq)


class PatroniCluster(PostgresCluster):
    """Nodes that each share a host with a PostgreSQL server under Patroni.

    A node's name stands for its host: starting, stopping, killing or pausing it includes the
    server. `statuses` reports the servers' roles (see `with_database_roles`).
    """

    ABLE: ClassVar = PATRONI_ABILITIES[Kind.PROCESSES]

    @cached_property
    def servers(self) -> dict[str, PatroniServer]:
        """The database servers, by node name."""
        return {s.name: PatroniServer(s, self._folder) for s in self.topology.database_servers}

    def names_by_pid(self) -> dict[int, str]:
        """The names of the running processes by their ids; Patroni and PostgreSQL are `NODE.db`."""
        servers = self.servers.values()
        return super().names_by_pid() | {
            pid: each.patroni.name for each in servers for pid in each.pids()
        }

    def log(self, name: str) -> Path:
        """Returns a process's log path; the name `NODE.db` selects Patroni's and PostgreSQL's."""
        logs = {each.patroni.name: each.patroni.log for each in self.servers.values()}
        return logs.get(name) or super().log(name)

    def statuses(self, timeout_s: float = 1.0) -> dict[str, NodeStatus | None]:
        """Each node's status, with the role of the database server on its host."""
        found = super().statuses(timeout_s)
        in_use = {each.database_primary for each in found.values() if each}
        primaries = [each for each in self.topology.database_servers if each.postgres in in_use]
        return with_database_roles(
            self.topology, found, database.poll_members(primaries, timeout_s)
        )

    def handover(self, leader: str) -> MoveReply:
        """Switches the primary to another server of the same site."""
        return self.switch_site(leader, self.topology.site_of(leader))

    def switch_site(self, leader: str, site: str) -> MoveReply:
        """Asks Patroni to move the primary to `site`.

        Patroni switches over only to a synchronous standby.
        """
        primary, reason, target = self.servers[leader].address, "", ""

        def try_switchover() -> bool:
            """Asks Patroni to switch over, and returns False if the request should be retried.

            Patroni records a change of standbys at another time than PostgreSQL applies it.
            """
            nonlocal reason, target
            standbys = self._database_status().synchronous
            if target := next((name for name in standbys if name in self.topology.at(site)), ""):
                reason = database.switchover(primary, target, self._password())
            return "sync_standby" not in reason

        self.wait(try_switchover, _REGISTRATION_S, _POLL_INTERVAL_S)
        if not target:
            reason = f"site {site} is not in sync: it has no synchronous standby"
        return MoveReply(started=not reason, reason=reason, target=target)

    def kill(self, names: Iterable[str]) -> None:
        """Kills the processes, together with the database servers of the nodes."""
        chosen = self._resolve(names)
        self.pause(chosen)  # so that no server sees another one die
        for server in self._servers_of(chosen):
            server.kill()
        super().kill(chosen)

    def replace_disk(self, node: str) -> None:
        """Archives the data of a stopped node's database server."""
        if self._node(node) in self.running() or self.servers[node].postmasters():
            raise ClusterError(f"{node} is running: its disk cannot be replaced; stop it first")
        self.servers[node].archive()

    def has_empty_disk(self, node: str) -> bool:
        """Whether a node's PostgreSQL server has no initialised data directory."""
        return not self.servers[node].has_data

    # Starting -----------------------------------------------------------------------------------

    def _start_storage(self, wait_s: float) -> None:
        """Starts Patroni and PostgreSQL, and prepares the database."""
        topology = self.topology
        assert topology.patroni is not None
        wait_s += topology.patroni.ttl_s  # after a crash, the old leader key must expire first
        if stopped := [name for name, each in self.servers.items() if not each.patroni.running()]:
            self._report(f"starting PostgreSQL and Patroni: {', '.join(stopped)}")
        if not any(each.has_data for each in self.servers.values()):
            self._start_servers([topology.site(topology.active_site).nodes[0].name], wait_s)
        self._start_servers(self._nodes, wait_s)
        self._create_database()
        super()._start_storage(wait_s)

    def _await_serving(self, wait_s: float) -> None:
        """Waits until the nodes serve, and Patroni could fail over."""
        if any((self._folder.data(name) / DISK).exists() for name in self._nodes):
            # The import needs these servers, so this start must not fail.
            self._report("the nodes have an embedded ledger: `kessai database import` moves it")
            return
        super()._await_serving(wait_s)
        count = patroni.synchronous_count(self.topology)

        def is_protected() -> bool:
            """Whether Patroni could promote as many standbys as the topology asks for."""
            return self._count_promotable() >= count

        if self._owned:
            self._await_servers("the synchronous standbys", self._nodes, wait_s, is_protected)
        elif not self.wait(is_protected, _REGISTRATION_S, _POLL_INTERVAL_S):
            # Not an error, because the user may have lowered the count with patronictl.
            found = self._count_promotable()
            self._report(f"standbys that Patroni can promote: {found}, instead of {count}")

    def _count_promotable(self) -> int:
        """Counts the synchronous standbys that Patroni has recorded as such in etcd.

        It records one about 2 s after commits start to wait for it. If the primary fails before
        any is recorded, there is no failover.
        """
        standbys = self._database_status().synchronous
        servers = [each for each in self.topology.database_servers if each.name in standbys]
        return sum(each.sync_standby for each in database.poll_members(servers).values() if each)

    def _start_servers(self, names: Collection[str], wait_s: float) -> None:
        """Starts the database servers of these nodes, and waits until they are healthy."""

        def healthy() -> bool:
            """Whether Patroni reports all of these servers as healthy."""
            members = database.poll_members(self.servers[name].address for name in names)
            return all(each and each.healthy for each in members.values())

        for name in names:
            self._launch_server(name)
        self._await_servers(f"PostgreSQL on {', '.join(names)}", names, wait_s, healthy)

    def _await_servers(
        self, what: str, names: Iterable[str], wait_s: float, condition: Callable[[], bool]
    ) -> None:
        """Wait for `condition`. Raises `ProgramFailed` on timeout or if Patroni exits."""
        patronis = [server.patroni for server in self._servers_of(names)]

        def describe_exit() -> str:
            """An error message with the log of a Patroni that has exited; empty if all run."""
            for each in patronis:
                if not each.running():
                    return f"Patroni exited; the end of {each.log}:\n{each.log_tail()}"
            return ""

        logs = self.root / "log" / "*.db.log"
        wait_for_process(
            lambda: not describe_exit() and condition(),
            describe_exit=describe_exit,
            timeout_message=f"timed out after {wait_s:.0f} s waiting for {what}; see {logs}",
            timeout_s=wait_s,
            poll_interval_s=_POLL_INTERVAL_S,
            error=ProgramFailed,
            clock=self,
        )

    def _launch(self, name: str, *, bootstrap: bool = False) -> None:
        """Starts a process, and a node's database server before it."""
        if name in self.servers:
            self._launch_server(name)
        super()._launch(name, bootstrap=bootstrap)

    def _launch_server(self, name: str) -> None:
        """Configures and starts a node's Patroni, unless it is running."""
        server = self.servers[name]
        if server.patroni.running():
            return
        settings = patroni.configuration(
            self.topology, server.address, server.folder, self._postgres.folder, self._password()
        )
        server.folder.mkdir(mode=0o700, parents=True, exist_ok=True)  # the file has the password
        self._folder.write(server.configuration, msgspec.json.format(msgspec.json.encode(settings)))
        command = patroni.command(patroni.find(self._report), "patroni", server.configuration)
        wrapped = self.command_on(name, self._postgres.wrap(*command))
        with self._link_guard.starting(server.patroni):
            server.patroni.start(wrapped, server.folder, child_environment())

    def _create_database(self) -> None:
        """Creates the ledger's PostgreSQL database through `psql`."""
        dsn = f"{self.topology.database_dsn} dbname=postgres user={patroni.SUPERUSER}"
        command = self._postgres.command("psql", "-Xwq", "--set=ON_ERROR_STOP=1", dsn)
        script = _CREATE_DATABASE.format(role=LOCAL_ROLE, password=self._password())
        run_or_raise(command, "cannot create the database", input=script, env=child_environment())

    def _password(self) -> str:
        """The password of all roles and of Patroni's API, generated on first use."""
        assert self.topology.patroni is not None
        file = Path(self.topology.patroni.passfile)
        file.touch(0o600)
        if not file.read_text():
            file.write_text(f"*:*:*:*:{secrets.token_hex(16)}\n")
        return file.read_text().strip().rpartition(":")[2]

    @cached_property
    def _postgres(self) -> programs.PostgresPrograms:
        """The PostgreSQL programs, downloaded if necessary."""
        return programs.find(self._report)

    def _addresses(self, running: Collection[str]) -> Iterator[tuple[str, str]]:
        """The listen addresses of the processes and database servers that are not running."""
        yield from super()._addresses(running)
        for server in self.servers.values():
            if not (server.patroni.running() or server.postmasters()):
                yield from server.address.addresses()

    # Signalling and stopping --------------------------------------------------------------------

    def _signal(self, names: Iterable[str], number: signal.Signals) -> None:
        """Sends a signal to the processes and their database servers."""
        chosen = self._resolve(names)
        super()._signal(chosen, number)
        for server in self._servers_of(chosen):
            server.signal(number)

    def _stop(self, names: Iterable[str], grace_s: float) -> None:
        """Stops the named processes and the database servers of the nodes among them.

        Nodes stop first, so that they can finish their transactions.
        """
        chosen = list(names)
        servers = self._servers_of(chosen)
        super()._stop([name for name in chosen if name in self.servers], grace_s)
        for server in servers:
            server.signal(signal.SIGCONT)
        for server in servers:
            server.patroni.terminate()
        deadline = time.monotonic() + grace_s
        for server in servers:
            server.patroni.wait(max(0.0, deadline - time.monotonic()))
            server.kill()
        super()._stop(chosen, grace_s)

    def _servers_of(self, names: Iterable[str]) -> list[PatroniServer]:
        """Returns the PostgreSQL servers that belong to the nodes among `names`."""
        return [self.servers[name] for name in names if name in self.servers]

    def _database_status(self) -> DatabaseStatus:
        """Polls the nodes, and builds the database status from the leader's response."""
        return DatabaseStatus.of(self.topology, leader_of(self._poll_statuses(1.0)), {})


class NetnsPatroniCluster(NetnsCluster, PatroniCluster):
    """A Patroni cluster with one network namespace per host."""

    ABLE: ClassVar = PATRONI_ABILITIES[Kind.NETNS]
