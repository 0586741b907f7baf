"""Calls the agents on a cluster's hosts, and reads process states and logs through them."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import IO, Any, Final

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.live import LiveCluster
from deploy.hosts.agent.system import BIN, unit_name
from deploy.hosts.archive import kind_of
from deploy.hosts.network import by_host
from deploy.hosts.probes import clock_offset_ms
from deploy.hosts.ssh import HostUnreachable, Ssh, on_each
from deploy.topology import Host, Topology

_RECONNECT_AFTER_S: Final = 60.0


class AgentClient(LiveCluster):
    """The part of `SshCluster` that calls the programs in deploy/hosts/agent over SSH."""

    def __init__(self, topology: Topology) -> None:
        self.topology = topology
        self._ssh = Ssh(topology.ssh_config)
        self._drilling = False
        self._unreachable: dict[str, tuple[float, str]] = {}  # by host: when, and why
        self._unobserved: dict[Host, str] = {}  # why a host did not report its processes
        self._logs: dict[str, tuple[bytes, str]] = {}  # by process: text, and next cursor

    # Status ---------------------------------------------------------------------------------------

    def running(self) -> tuple[str, ...]:
        """List the processes that are running or suspended on the hosts.

        Outside a drill, those of a broken host do not count.
        """
        states = self._states(self.topology.hosts)
        return tuple(name for name, state in states.items() if state in ("running", "paused"))

    def is_paused(self, name: str) -> bool:
        """Whether a process is suspended."""
        return self._states([self._host(name)]).get(name) == "paused"

    def read_log(self, name: str, from_byte: int = 0) -> bytes:
        """Fetches a process's log from its remote host, and returns it from `from_byte` on.

        Offsets count from the first line that this object fetched.
        """
        text, cursor = self._logs.get(name, (b"", ""))
        more = self._call(self._host(name), self._status_program, "journal", name, cursor)
        text += str(more["text"]).encode()
        self._logs[name] = text, more["cursor"]
        return text[from_byte:]

    def log_command(self, name: str, lines: int, *, follow: bool) -> list[str]:
        """A local command that prints the end of a process's log."""
        host, unit = self._host(name), unit_name(kind_of(self.topology, name), name)
        self._call(host, "admin", "status")  # fails with a better message than the command would
        words = ["journalctl", "--quiet", "--output=cat", f"--lines={lines}", f"--unit={unit}"]
        return self._ssh.command(host, words + ["--follow"] * follow, root=True)

    def clock_offsets_ms(self) -> dict[str, int]:
        """Measure the clock of each process's host minus ours, to within one SSH round trip."""
        offsets = on_each(self.topology.hosts, partial(clock_offset_ms, self._ssh))
        return {name: offset for host, offset in offsets.items() for name in host.programs}

    def _states(self, hosts: Iterable[Host]) -> dict[str, str]:
        """Fetches the state of each process on `hosts`, and records the hosts that fail."""

        def fetch(host: Host) -> dict[str, str]:
            """Fetches one host's process states. Outside a drill, a failure yields none."""
            try:
                found = self._call(host, self._status_program, "status")
            except ClusterError as problem:
                if self._drilling:
                    raise
                self._unobserved[host] = str(problem)
                return {}
            self._unobserved.pop(host, None)
            return {name: found.get(name, "stopped") for name in host.processes}

        results = on_each(hosts, fetch)
        if all(host in self._unobserved for host in self.topology.hosts):
            raise ClusterError("\n".join(sorted(self._unobserved.values())))
        return {name: state for each in results.values() for name, state in each.items()}

    # Calling the agents ---------------------------------------------------------------------------

    @property
    def _status_program(self) -> str:
        """The remote helper to run for status queries: "fault" in a failure test, else "admin".

        A drill's user may have sudo only for `fault`.
        """
        return "fault" if self._drilling else "admin"

    def _host(self, name: str) -> Host:
        """The host of a process. Raises `ClusterError` for an unknown name."""
        return self.topology.host_of(self._resolve([name])[0])

    def _for_names(self, program: str, words: Sequence[str], names: Sequence[str]) -> list[Any]:
        """Runs a remote helper command for the given processes, on their hosts in parallel."""
        grouped = by_host(self.topology, names)
        results = on_each(grouped, lambda host: self._call(host, program, *words, *grouped[host]))
        return list(results.values())

    def _call(self, host: Host, program: str, *words: str, stdin: bytes | IO[bytes] = b"") -> Any:
        """Runs an agent on a host as root, and returns its JSON result. Raises `ClusterError`."""
        failed_at, why = self._unreachable.get(host.ssh, (-math.inf, ""))
        # A dead host would cost every call a connection timeout. Repairs are always attempted.
        if program == "admin" and time.monotonic() < failed_at + _RECONNECT_AFTER_S:
            raise HostUnreachable(why)
        command = [str(BIN / program), self.topology.cluster, *words]
        try:
            output = self._ssh.run(host, command, stdin, root=True)
        except HostUnreachable as problem:
            self._unreachable[host.ssh] = time.monotonic(), str(problem)
            raise
        self._unreachable.pop(host.ssh, None)
        try:  # the user's shell may have printed a greeting first
            return msgspec.json.decode(output.strip().rpartition(b"\n")[2])
        except msgspec.DecodeError:
            raise ClusterError(f"{host.name}: unexpected response {output[-200:]!r}") from None
