"""Shrinks etcd to one member of the last site, and grows it back (rule X7)."""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordinator.etcd.admin import EtcdAdmin, MemberInfo
from coordinator.etcd.superseded import REVISION_JUMP
from coordinator.keyvalue import Delete, EtcdRequestError, Put, Unavailable
from coordinator.records import Keys, LeftOutRecord
from coordinator.runtime.atomic_files import write_atomically
from coordinator.runtime.installation import doc_path
from coordinator.tls.identity import CertificateError
from deploy.clusters import ClusterError, etcd_health
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.interface import Cluster
from deploy.environment import child_environment
from deploy.topology import EtcdMember, Topology

_MEMBER_TIMEOUT_S: Final = 60.0
_STATUS_TIMEOUT_S: Final = 1.0
_POLL_S: Final = 0.1


def restart_alone(cluster: Cluster, member: EtcdMember, etcdutl: Path, work: Path) -> None:
    """Restart `member` as a new etcd of one member, with its keys and a much higher revision.

    The source is the member's file, because a member that was restarted without a quorum answers no
    request. A copy stays in the folder `work` until the member runs again, so that an interrupted
    call can be repeated. Raises `ClusterError`.
    """
    copy = work / f"etcd-{member.name}.db"
    cluster.stop([member.name])
    try:
        work.mkdir(parents=True, exist_ok=True)
        if database := cluster.read_etcd_database(member.name):
            write_atomically(copy, database)
        elif not copy.exists():
            runbook = doc_path("operations/etcd-restored.md")
            raise ClusterError(f"etcd member {member.name} has no data: see {runbook}")
        with tempfile.TemporaryDirectory(dir=work) as scratch:
            restored = Path(scratch) / member.name
            _restore(etcdutl, copy, restored, _restore_options(cluster.topology, member))
            cluster.replace_disk(member.name)
            cluster.put_data(member.name, restored)
        _start(cluster, member)
        copy.unlink()
    except OSError as problem:
        raise ClusterError(f"cannot copy the data of {member.name}: {problem}") from problem


def _restore_options(topology: Topology, member: EtcdMember) -> list[str]:
    """Return etcdutl's options for an etcd that has only `member`."""
    url = f"{'https' if topology.secured else 'http'}://{member.peers}"
    return [
        f"--name={member.name}",
        f"--initial-cluster={member.name}={url}",
        f"--initial-advertise-peer-urls={url}",
        # A new token gives a new cluster id, so the earlier members are rejected as peers.
        f"--initial-cluster-token=kessai-{topology.cluster}-{time.time_ns()}",
        # Every new epoch must be above those of the earlier etcd, which may have gone on.
        f"--bump-revision={REVISION_JUMP}",
        "--mark-compacted",
        "--skip-hash-check",  # only a snapshot has that hash
    ]


def _restore(etcdutl: Path, database: Path, data: Path, options: Sequence[str]) -> None:
    """Create the data directory `data` from a database file. Raises `ClusterError`."""
    done = subprocess.run(
        [etcdutl, "snapshot", "restore", database, f"--data-dir={data}", *options],
        capture_output=True,
        text=True,
        env=child_environment(),
        check=False,
    )
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2]
        raise ClusterError(f"etcdutl cannot restore {database}: {reason}")


def retire(cluster: Cluster, member: EtcdMember) -> None:
    """Stop a member of the earlier etcd and archive its data. Raises `ClusterError`."""
    cluster.stop([member.name])
    cluster.replace_disk(member.name)


def record_left_out(topology: Topology, members: Collection[str]) -> None:
    """Store which members have yet to rejoin, for `kessai status`. Raises `EtcdRequestError`."""
    key = Keys(topology.cluster).left_out
    change = Put(key, LeftOutRecord(frozenset(members)).to_json()) if members else Delete(key)
    with_etcd(topology, lambda etcd: etcd.transact((), (change,)))


def missing_members(topology: Topology) -> list[EtcdMember]:
    """List the members that a takeover has left out of etcd; none if etcd does not answer."""
    listed = _list_replaced_etcd(topology)
    return [each for each in topology.etcd if listed and each.peers not in listed]


def rejoin_members(cluster: Cluster, report: Callable[[str], None]) -> dict[str, str]:
    """Add the missing members to etcd with empty data. Return why some could not, by name.

    Raises `ClusterError` or `EtcdRequestError` if a member that was added does not start.
    """
    topology = cluster.topology
    listed = _list_replaced_etcd(topology)
    started = {peers for peers, info in listed.items() if info.started}
    outside = [each for each in topology.etcd if listed and each.peers not in started]
    problems = {}
    # All of them first: while one runs, it could be mistaken for the cluster's etcd.
    for member in outside:
        try:
            retire(cluster, member)
        except ClusterError as problem:
            if etcd_health.diagnose(member.client, topology.credentials()).responds:
                raise ClusterError(
                    f"{member.name} runs, and must be stopped: {problem}"
                ) from problem
            problems[member.name] = str(problem)
    inside = [each.client for each in topology.etcd if each.peers in started]
    admin = EtcdAdmin(inside, topology.credentials())
    # etcd may have no quorum without a member that an interrupted call has added.
    for member in sorted(outside, key=lambda each: each.peers not in listed):
        if member.name in problems:
            continue
        if member.peers not in listed:
            _add(cluster, admin, member)
        _start(cluster, member)
        report(f"etcd member {member.name} has rejoined")
    return problems


def _list_replaced_etcd(topology: Topology) -> dict[str, MemberInfo]:
    """List the members of the newest etcd that answers, if that has replaced an earlier one."""
    revisions: dict[EtcdAdmin, int] = {}
    for member in topology.etcd:
        with suppress(EtcdRequestError, CertificateError):
            admin = EtcdAdmin([member.client], topology.credentials(), _STATUS_TIMEOUT_S)
            revisions[admin] = admin.revision()
    newest = max(revisions, key=revisions.__getitem__, default=None)
    if newest is None or revisions[newest] < REVISION_JUMP:
        return {}
    return newest.members(stale=True)


def _add(cluster: Cluster, admin: EtcdAdmin, member: EtcdMember) -> None:
    """Add a member to etcd, which refuses until its members have been connected for 5 s."""
    deadline_ms = cluster.now_ms() + _MEMBER_TIMEOUT_S * 1000
    while True:
        try:
            admin.add_member(member.peers)
            return
        except Unavailable:
            if cluster.now_ms() > deadline_ms:
                raise
        cluster.sleep(5 * _POLL_S)


def _start(cluster: Cluster, member: EtcdMember) -> None:
    """Start a member, and wait until it is healthy. Raises `ClusterError`."""
    cluster.start([member.name])
    tls = cluster.topology.credentials()
    if not cluster.wait(
        lambda: etcd_health.healthy(member.client, tls), _MEMBER_TIMEOUT_S, _POLL_S
    ):
        raise ClusterError(
            f"etcd member {member.name} is not healthy after {_MEMBER_TIMEOUT_S:.0f} s: "
            f"see `kessai logs {member.name}`, and run the command again"
        )
