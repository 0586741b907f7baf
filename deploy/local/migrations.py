"""Migrates a stopped cluster's folder and etcd data so that this release can start it."""

import json
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from deploy.clusters import ClusterError, etcd_health
from deploy.clusters.waiting import wait_for_process
from deploy.environment import child_environment
from deploy.local import etcd
from deploy.local.folder import Folder
from deploy.local.program import Program, ProgramFailed, recorded
from deploy.topology import EtcdMember, Topology

BACKUP: Final = "etcd-before-migration"
"""A copy of etcd's data below `data/`. It exists only while a migration is incomplete."""

_PEER_URL_OPTIONS: Final = (
    "--listen-peer-urls=",
    "--initial-advertise-peer-urls=",
    "--initial-cluster=",
)
_STORED_URLS: Final = {
    "member/wal/*.wal": b'"peerURLs":["%b"',
    "member/snap/*.snap": rb'"Value":"{\"peerURLs\":[\"%b\"',
}
_TIMEOUT_S: Final = 60.0


def move_legacy_folder(root: Path, report: Callable[[str], None]) -> None:
    """Moves `.kessai/NAME`, where the first release kept a cluster, to `root`.

    Raises `ClusterError` if that cluster is still running or cannot be moved.
    """
    legacy = root.parent.parent / root.name
    if not (legacy / "data").is_dir():
        return
    if (root / "data").exists():
        report(f"warning: ignoring the older ledger in {legacy}; to use it, move {root} away")
        return
    if pids := [str(pid) for program in recorded(legacy) if (pid := program.pid())]:
        raise ClusterError(
            f"an earlier release is still running the cluster in {legacy}, and this upgrade needs "
            f"a full stop: run that release's `kessai down`, or `kill {' '.join(pids)}`"
        )
    try:
        root.mkdir(parents=True, exist_ok=True)
        # `data` goes last, so that the next start resumes an interrupted move.
        for path in sorted(legacy.iterdir(), key=lambda path: path.name == "data"):
            if not (root / path.name).exists():
                path.rename(root / path.name)
        if not any(legacy.iterdir()):
            legacy.rmdir()
    except OSError as problem:
        raise ClusterError(f"cannot move {legacy} to {root}: {problem.strerror}") from problem
    report(f"moved the cluster's data from {legacy} to {root}")


def registered_scheme(data: Path, member: EtcdMember) -> str | None:
    """Reads whether an etcd member's stored peer URL is http or https; None if unknown.

    etcd serves no request without a quorum, so this searches its files for the latest membership
    change. Its database is no guide: it can keep the first URL there after an update.
    """
    for pattern, template in _STORED_URLS.items():
        for path in sorted(data.glob(pattern), reverse=True):
            content = path.read_bytes()
            position, scheme = max(
                (content.rfind(template % f"{scheme}://{member.peers}".encode()), scheme)
                for scheme in ("http", "https")
            )
            if position >= 0:
                return scheme
    return None


class EtcdPeerMigration:
    """Re-registers etcd's peer URLs after TLS was turned on or off.

    etcd reads `--initial-cluster` on its first start only. Afterwards members dial the stored URLs,
    and with the wrong scheme they never form a quorum.
    """

    def __init__(self, binary: Path, topology: Topology, folder: Folder) -> None:
        self._binary = binary
        self._topology = topology
        self._folder = folder
        self._backup = folder.data(BACKUP)
        self._old, self._new = ("http", "https") if topology.secured else ("https", "http")
        self._programs = {each.name: Program(each.name, folder.root) for each in topology.etcd}

    def run(self, report: Callable[[str], None]) -> None:
        """Migrates etcd's peer URLs between HTTP and HTTPS if needed, and leaves etcd stopped.

        Call it under the cluster's lock.
        A migration that fails is rolled back, and tried once more if etcd was the cause. One that
        is killed is rolled back by the next call. Raises `ClusterError`.
        """
        try:
            self._roll_back()
            if any(each.running() for each in recorded(self._folder.root)):
                return
            members = [
                each
                for each in self._topology.etcd
                if registered_scheme(self._folder.data(each.name), each) == self._old
            ]
            if members:
                report(f"migrating etcd's peer URLs from {self._old} to {self._new}")
                try:
                    self._migrate(members)
                except ProgramFailed:
                    # Until the restart, nothing listens at an updated URL, so members that have
                    # no connection to each other at that moment cannot open one.
                    self._roll_back()
                    self._migrate(members)
                finally:
                    self._roll_back()
        except OSError as problem:
            raise ClusterError(f"cannot migrate etcd's data: {problem}") from problem

    def _migrate(self, members: Sequence[EtcdMember]) -> None:
        """Backs up the members' data, then changes the scheme of their peer URLs."""
        scratch = self._backup.with_suffix(".tmp")
        for member in members:
            shutil.copytree(self._folder.data(member.name), scratch / member.name)
        for path in scratch.rglob("*"):
            _fsync_path(path)
        scratch.rename(self._backup)
        _fsync_path(self._backup.parent)
        with self._running(members, self._old):
            for member in members:
                self._wait(member, "accept the new URLs", partial(self._update_urls, member))
        with self._running(members, self._new):
            pass  # the migrated members form a quorum
        self._backup.rename(scratch)
        # A backup that reappeared after a power loss would roll epochs back.
        _fsync_path(self._backup.parent)

    def _roll_back(self) -> None:
        """Restores the backup if there is one, and removes temporary files."""
        shutil.rmtree(self._backup.with_suffix(".tmp"), ignore_errors=True)
        if not self._backup.exists():
            return
        for program in self._programs.values():
            program.kill()
        for saved in list(self._backup.iterdir()):
            shutil.rmtree(self._folder.data(saved.name), ignore_errors=True)
            saved.rename(self._folder.data(saved.name))
        self._backup.rmdir()

    def _update_urls(self, member: EtcdMember) -> bool:
        """Update outdated peer URLs through the etcd `member`; True if none was outdated."""
        listed = self._call_member_api(member, "list").get("members", [])
        done = bool(listed)
        for each in listed:
            urls = [url.replace(f"{self._old}://", f"{self._new}://") for url in each["peerURLs"]]
            if urls != each["peerURLs"]:
                self._call_member_api(member, "update", ID=each["ID"], peerURLs=urls)
                done = False
        return done

    def _call_member_api(self, member: EtcdMember, method: str, **body: object) -> dict[str, Any]:
        """Calls a method of etcd's HTTP membership API on `member`, and returns the response."""
        tls, path = self._topology.credentials(), f"/v3/cluster/member/{method}"
        return etcd_health.request(member.client, tls, 5.0, "POST", path, json.dumps(body))

    @contextmanager
    def _running(self, members: Sequence[EtcdMember], scheme: str) -> Iterator[None]:
        """Runs the etcd members during the block, with http or https peer listeners as given."""
        environment = child_environment()
        for member in members:
            command = self._command(member, scheme)
            self._programs[member.name].start(command, self._folder.root, environment)
        tls = self._topology.credentials()
        for member in members:
            self._wait(member, "become healthy", partial(etcd_health.healthy, member.client, tls))
        yield
        for program in self._programs.values():
            program.terminate()
            program.wait(_TIMEOUT_S)
            program.kill()

    def _command(self, member: EtcdMember, scheme: str) -> list[str]:
        """Builds an etcd member's command line, with http or https peer URLs as given."""
        data = self._folder.data(member.name)
        command = [
            word.replace(f"{self._new}://", f"{scheme}://")
            if word.startswith(_PEER_URL_OPTIONS)
            else word
            for word in etcd.command(self._binary, self._topology, member, data)
        ]
        if scheme == "https" and not self._topology.secured:
            command.append("--peer-auto-tls=true")  # the topology no longer names certificates
        return command

    def _wait(self, member: EtcdMember, what: str, done: Callable[[], bool]) -> None:
        """Wait until `done`. Raises `ProgramFailed` on timeout or if the etcd member exits."""
        program = self._programs[member.name]

        def describe_failure() -> str:
            """The error message, with the end of the member's log."""
            return (
                f"etcd member {member.name} did not {what}, so the migration was rolled back; "
                f"the end of {program.log}:\n{program.log_tail()}"
            )

        wait_for_process(
            done,
            describe_exit=lambda: "" if program.running() else describe_failure(),
            timeout_message=describe_failure,
            timeout_s=_TIMEOUT_S,
            poll_interval_s=0.05,
            error=ProgramFailed,
        )


def _fsync_path(path: Path) -> None:
    """Flushes a file or directory to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
