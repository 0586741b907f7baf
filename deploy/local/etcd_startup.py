"""Starts a cluster's etcd members in the right order and waits for them."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from coordinator.configuration import majority
from coordinator.runtime.installation import doc_path
from deploy.clusters import etcd_health
from deploy.clusters.cluster_status import read
from deploy.clusters.waiting import wait_for_process
from deploy.local import etcd
from deploy.local.folder import Folder
from deploy.local.program import Program, ProgramFailed
from deploy.topology import Topology

_POLL_INTERVAL_S: Final = 0.05


class EtcdDegraded(ProgramFailed):
    """The cluster was started and is left running, but etcd needs an operator."""


class EtcdStartup:
    """Starts a cluster's etcd members and waits for them to become healthy.

    Create it before any member is launched. `wait_s` is the timeout of each wait.
    """

    def __init__(
        self, topology: Topology, folder: Folder, programs: Mapping[str, Program], wait_s: float
    ) -> None:
        self._topology = topology
        self._members = {member.name: programs[member.name] for member in topology.etcd}
        self._with_data = [name for name in self._members if etcd.has_data(folder.data(name))]
        self._refusals: dict[str, str] = {}
        self._wait_s = wait_s
        self.is_new = not self._with_data
        self.alarm = ""
        """The alarm that etcd reported at the last health check, if any."""

    def start_quorum(self, launch: Callable[[Sequence[str]], None]) -> None:
        """Start the etcd servers, and wait until a majority is up (all, in a new cluster)."""
        if self._topology.external_etcd:
            read(self._topology)  # fails now if it is unreachable or rejects the credentials
            return
        quorum = majority(len(self._members))
        first = self._with_data or list(self._members)
        launch(first)
        empty = [name for name in self._members if name not in first]
        if empty and len(first) >= quorum:
            self._await(quorum)  # a replacement can only join a running cluster
        for name in empty:
            try:
                launch([name])
            except etcd.MemberDataLost as problem:  # the other processes must still start
                self._refusals[name] = str(problem)
        self._await(len(self._members) if self.is_new else quorum)

    def await_all(self) -> None:
        """Raises `EtcdDegraded` unless every member becomes healthy."""
        try:
            self._await(len(self._members))
        except ProgramFailed as problem:
            raise EtcdDegraded(
                f"{problem}\nThe other processes were started: "
                f"see {doc_path('operations/etcd-member-lost.md')}"
            ) from problem
        if self.alarm:
            raise EtcdDegraded(etcd_health.describe_alarm(self.alarm))

    def _await(self, count: int) -> None:
        """Wait until `count` members are healthy, or report an alarm that waiting cannot clear."""
        tls = self._topology.credentials()
        problems: dict[str, str] = {}

        def enough_are_healthy() -> bool:
            """Whether `count` etcd members are healthy or only report an alarm."""
            nonlocal problems
            checks = {
                each.name: etcd_health.health(each.client, tls) for each in self._topology.etcd
            }
            self.alarm = max((check.alarm for check in checks.values()), default="")
            problems = {
                name: check.problem
                for name, check in checks.items()
                if not (check.ok or check.alarm)
            }
            return len(checks) - len(problems) >= count

        def describe_exits() -> str:
            """Says why etcd members are not running, if too few still run; otherwise empty."""
            exited = [program for program in self._members.values() if not program.running()]
            if len(self._members) - len(exited) >= count:
                return ""
            return "\n".join(
                self._refusals.get(each.name)
                or f"etcd member {each.name} exited; the end of {each.log}:\n{each.log_tail()}"
                for each in exited
            )

        def describe_timeout() -> str:
            """The timeout message, with each unhealthy member's last error."""
            return f"etcd is not healthy after {self._wait_s:.0f} s:" + "".join(
                f"\n  {name}: {problem} (log: {self._members[name].log})"
                for name, problem in problems.items()
            )

        wait_for_process(
            enough_are_healthy,
            describe_exit=describe_exits,
            timeout_message=describe_timeout,
            timeout_s=self._wait_s,
            poll_interval_s=_POLL_INTERVAL_S,
            error=ProgramFailed,
        )
