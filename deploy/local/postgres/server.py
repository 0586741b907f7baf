"""One member of a local Patroni cluster: Patroni and the PostgreSQL server that it manages."""

import signal
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil

from deploy.local import postmasters
from deploy.local.folder import Folder
from deploy.local.program import Program
from deploy.topology.postgres import DatabaseServer


class PatroniServer:
    """The processes and files of the database server beside a node."""

    def __init__(self, address: DatabaseServer, cluster: Folder) -> None:
        self.address = address
        self.patroni = Program(f"{address.name}.db", cluster.root)
        self.folder = cluster.data(address.name) / postmasters.DATABASE
        self.configuration = self.folder / "patroni.yml"

    @property
    def has_data(self) -> bool:
        """Whether PostgreSQL's data directory has been initialised."""
        return (self.folder / "data" / "PG_VERSION").exists()

    def postmasters(self) -> list[psutil.Process]:
        """Returns a list with this server's PostgreSQL postmaster process, if it is running."""
        return postmasters.find(self.folder)

    def pids(self) -> list[int]:
        """Return the ids of Patroni and the postmaster, from their pid files."""
        found = [self.patroni.pid()]
        with suppress(OSError, ValueError):
            found.append(int((self.folder / "data/postmaster.pid").read_text().partition("\n")[0]))
        return [pid for pid in found if pid]

    def signal(self, number: signal.Signals) -> None:
        """Signals Patroni, PostgreSQL and all their children."""
        postmasters.signal_trees(self._patroni_processes(), number)
        postmasters.signal_trees(self.postmasters(), number)

    def kill(self) -> None:
        """Crashes Patroni, its helpers such as pg_basebackup, and PostgreSQL."""
        self.patroni.signal(signal.SIGSTOP)
        for process in self._patroni_processes():
            postmasters.send(postmasters.descendants(process), signal.SIGKILL)
        self.patroni.kill()
        postmasters.kill(self.folder)

    def archive(self) -> None:
        """Moves a stopped server's data aside, so that Patroni clones the primary."""
        if self.folder.exists():
            self.folder.rename(Path(tempfile.mkdtemp(prefix="archived-", dir=self.folder.parent)))

    def _patroni_processes(self) -> list[psutil.Process]:
        """Returns a list with the Patroni process, or an empty list if it is not running."""
        with suppress(psutil.NoSuchProcess):
            if pid := self.patroni.pid():
                return [psutil.Process(pid)]
        return []
