"""One member of a Patroni cluster on loopback: Patroni, and the PostgreSQL server that it runs."""

import json
import re
import signal
import time
from contextlib import suppress
from functools import partial
from typing import Any

import click
import psutil

from deploy.local import postmasters
from deploy.local.postgres import programs
from loadtest.examples import servers
from loadtest.examples.postgres.server import Server, run_as_postgres, wait_while


class Member(Server):
    """The processes and files of a member, such as `old-a`."""

    def __init__(self, system: str, letter: str) -> None:
        super().__init__(f"{system}-{letter}")
        self.system = system
        self.patroni = servers.server(self.name)

    def configure(self, password: str, *, is_synchronous: bool) -> None:
        """Choose the member's ports, and write its Patroni configuration."""
        api = f"{servers.HOST}:{servers.choose_port(f'{self.name}-api')}"
        postgres = f"{servers.HOST}:{servers.choose_port(self.name)}"
        configuration = {
            "scope": self.system,
            "name": self.name,
            "etcd3": {"hosts": f"{servers.HOST}:{servers.port_of('etcd')}"},
            "restapi": {
                "listen": api,
                "connect_address": api,
                "authentication": {"username": "patroni", "password": password},
            },
            "bootstrap": {
                "dcs": {
                    "synchronous_mode": is_synchronous,
                    # A failover starts when the leader's lease expires. Patroni allows no less.
                    "ttl": 20,
                    "loop_wait": 1,
                    "retry_timeout": 9,
                },
                "initdb": [{"encoding": "UTF8"}, "no-locale", "data-checksums", "no-sync"],
            },
            "postgresql": {
                "listen": postgres,
                "connect_address": postgres,
                "data_dir": str(self.data),
                "bin_dir": str(programs.find().folder),
                "pgpass": str(self.folder / "pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", "password": password},
                    "replication": {"username": "replicator", "password": password},
                },
                "pg_hba": [f"host all,replication all {servers.HOST}/32 scram-sha-256"],
                "parameters": {
                    **programs.LOCAL_PARAMETERS,
                    "shared_buffers": "16MB",
                    "wal_retrieve_retry_interval": "500ms",
                },
                "basebackup": {"checkpoint": "fast"},
                "use_pg_rewind": True,
                "remove_data_directory_on_rewind_failure": True,
            },
            "watchdog": {"mode": "off"},  # it would reboot this machine
        }
        self.folder.mkdir()
        (self.folder / "patroni.yml").write_text(json.dumps(configuration, indent=2))

    def start(self) -> None:
        """Start Patroni, which decides whether PostgreSQL becomes the primary or a standby."""
        from deploy.local.postgres import patroni  # slow to import, and `healthy` runs often

        command = patroni.command(patroni.find(click.echo), "patroni", self.folder / "patroni.yml")
        servers.start(self.name, programs.find().wrap(*command))

    def status(self) -> dict[str, Any]:
        """Return what Patroni reports about this member; empty unless PostgreSQL is running."""
        status: dict[str, Any] = json.loads(
            servers.request(f"{self.name}-api", "GET", "/health") or "{}"
        )
        return status

    def is_primary(self) -> bool:
        """Whether the member accepts writes and holds the leader's lease."""
        return servers.request(f"{self.name}-api", "GET", "/primary") is not None

    def stop(self) -> None:
        """Kill the member, but let a running initdb finish, or it would leak shared memory."""
        if self.patroni.signal(signal.SIGSTOP) and (pid := self.patroni.pid()):
            wait_while(partial(is_initialising, psutil.Process(pid)))
        self.kill()

    def kill(self) -> None:
        """Crash Patroni and PostgreSQL, as a power failure would."""
        servers.kill(self.patroni)
        self.crash()

    def keep_disk(self) -> None:
        """Copy a crashed member's data, before Patroni rewinds it to follow the new primary."""
        copy = self.folder / f"crashed-{time.time_ns()}"
        run_as_postgres("cp", "-a", self.data, copy)

    def ids_on_kept_disks(self) -> set[str]:
        """Recover each copy that `keep_disk` made, and return the ids of its committed sales."""
        ids: set[str] = set()
        postgres = programs.find().folder / "postgres"
        options = ("-c", "exit_on_error=on", "postgres")
        for copy in self.folder.glob("crashed-*"):
            # Single-user mode opens no port, and prints each row as: id = "..."
            query = "SELECT id FROM charges WHERE amount > 0"
            output = run_as_postgres(postgres, "--single", "-D", copy, *options, query=query)
            ids.update(re.findall(r'id = "(\w+)"', output))
        return ids


def is_initialising(patroni: psutil.Process) -> bool:
    """Whether Patroni has started initdb, which has not finished yet."""
    for helper in postmasters.descendants(patroni):
        with suppress(psutil.NoSuchProcess):
            if "initdb" in " ".join(helper.cmdline()):
                return True
    return False
