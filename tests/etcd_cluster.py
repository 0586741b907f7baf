"""A real three-member etcd for tests, whose members can be killed, paused and brought back."""

import json
import signal
import urllib.request
from contextlib import contextmanager
from pathlib import Path

from deploy.clusters import etcd_health
from deploy.environment import child_environment
from deploy.local import etcd
from deploy.local.program import Program
from deploy.topology import PLAIN, EtcdMember, Topology
from tests.ports import free_addresses
from tests.waiting import until


class EtcdCluster:
    """Members 0, 1 and 2 on loopback, with their data in `folder`. Use it as a context."""

    def __init__(self, folder: Path, size: int = 3) -> None:
        self._binary = etcd.find()
        self._folder = folder
        self.endpoints = free_addresses(size)
        self.members = tuple(
            EtcdMember(f"m{number}", "a", client, peers)
            for number, (client, peers) in enumerate(
                zip(self.endpoints, free_addresses(size), strict=True)
            )
        )
        self._topology = Topology("test", "a", 1, (), self.members, tls=PLAIN)
        self._programs = [Program(member.name, folder) for member in self.members]

    def from_member(self, index: int) -> list[str]:
        """Return the client endpoints, starting with this member's."""
        return self.endpoints[index:] + self.endpoints[:index]

    def __enter__(self) -> EtcdCluster:
        try:
            for index in range(len(self.members)):
                self.start(index)
            self.wait_until_healthy()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self, index: int) -> None:
        """Start a member on the data it has, unless it is running."""
        member = self.members[index]
        data = self._folder / member.name
        command = etcd.command(self._binary, self._topology, member, data)
        self._programs[index].start(command, self._folder, child_environment())

    def kill(self, index: int) -> None:
        self._programs[index].kill()

    def pause(self, index: int) -> None:
        """Freeze a member with SIGSTOP: its connections stay open, but it does not respond."""
        assert self._programs[index].signal(signal.SIGSTOP)
        until(lambda: _is_stopped(self._programs[index].pid()))

    def freeze(self) -> None:
        """Suspend every running member until `heal`."""
        for program in self._programs:
            program.signal(signal.SIGSTOP)

    def resume(self, index: int) -> None:
        self._programs[index].signal(signal.SIGCONT)

    def heal(self) -> None:
        """Resume or restart every member, and wait until the cluster is healthy."""
        for index in range(len(self.members)):
            self.resume(index)
            self.start(index)
        self.wait_until_healthy()

    def leader(self) -> int:
        """The index of etcd's own leader."""
        name = etcd_health.leader(self.members)
        assert name, "etcd has no leader"
        return int(name.removeprefix("m"))

    def a_follower(self) -> int:
        """The index of a member whose loss costs no election."""
        return (self.leader() + 1) % len(self.members)

    def compact(self, revision: int) -> None:
        """Discard the key history before `revision`."""
        post(self.endpoints[0], "kv/compaction", revision=revision, physical=True)

    def wait_until_healthy(self) -> None:
        """Return once every member has a leader and answers a linearizable read."""
        until(
            lambda: all(map(etcd_health.healthy, self.endpoints)),
            f"etcd is healthy: see {self._folder}",
        )

    def close(self) -> None:
        for program in self._programs:
            program.kill()


def post(endpoint, path, **body):
    """Call etcd's JSON gateway, bypassing any proxy."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{endpoint}/v3/{path}", json.dumps(body).encode(), 30) as response:
        return json.load(response)


@contextmanager
def nospace(endpoint):
    """Activate etcd's NOSPACE alarm for the duration of the block, as a full quota would."""
    member = post(endpoint, "maintenance/status")["header"]["member_id"]
    post(endpoint, "maintenance/alarm", action="ACTIVATE", alarm="NOSPACE", memberID=member)
    try:
        yield
    finally:
        post(endpoint, "maintenance/alarm", action="DEACTIVATE", alarm="NOSPACE", memberID=member)


def _is_stopped(pid: int | None) -> bool:
    """Whether all of the process's threads have stopped."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return all((task / "stat").read_text().rpartition(")")[2].split()[0] == "T" for task in tasks)
