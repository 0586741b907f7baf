"""Shrinks etcd to one member of the last site, and grows it back (rule X7)."""

import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from coordinator.etcd.admin import EtcdAdmin
from coordinator.keyvalue import (
    Delete,
    EtcdRequestError,
    Put,
)
from coordinator.records import Keys, LeftOutRecord
from coordinator.runtime.atomic_files import write_atomically
from coordinator.runtime.installation import doc_path
from coordinator.superseded import REVISION_JUMP, is_superseded
from coordinator.tls.names import CertificateError
from deploy.clusters import ClusterError, etcd_health, patience
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.interface import Cluster
from deploy.clusters.subprocesses import run_or_raise
from deploy.environment import child_environment
from deploy.topology import EtcdMember, Topology

_MEMBER_TIMEOUT_S: Final = 30.0
_STATUS_TIMEOUT_S: Final = 1.0


def restart_alone(cluster: Cluster, member: EtcdMember, etcdutl: Path, work: Path) -> None:
    """Restart `member` as a new etcd of one member, with its keys and a much higher revision.

    The source is the member's file, because a member that was restarted without a quorum answers no
    request. A copy stays in the folder `work` until the member runs again, so that an interrupted
    call can be repeated. Raises `ClusterError`.
    """
    topology = cluster.topology
    copy = database_copy(work, member)
    cluster.stop([member.name])
    try:
        work.mkdir(parents=True, exist_ok=True)
        database = cluster.read_etcd_database(member.name)
        # A member that was started after an interruption may have created an empty file.
        if Keys(topology.cluster).prefix.encode() in database:
            write_atomically(copy, database)
        elif not copy.exists():
            runbook = doc_path("operations/etcd-restored.md")
            raise ClusterError(f"etcd member {member.name} has no data: see {runbook}")
        with tempfile.TemporaryDirectory(dir=work) as scratch:
            restored = Path(scratch) / member.name
            _restore(etcdutl, copy, restored, _restore_options(topology, member))
            cluster.replace_disk(member.name)
            cluster.put_data(member.name, restored)
        cluster.start([member.name])
        # The copy keeps the alarms of all earlier members, and each of them blocks writes.
        admin = EtcdAdmin([member.client], topology.credentials(), _MEMBER_TIMEOUT_S)
        await_members(admin.disarm_alarms, f"see `kessai logs {member.name}`")
        copy.unlink()
    except OSError as problem:
        raise ClusterError(f"cannot copy the data of {member.name}: {problem}") from problem


def database_copy(work: Path, member: EtcdMember) -> Path:
    """Return where `restart_alone` keeps the member's file while it replaces the member's data."""
    return work / f"etcd-{member.name}.db"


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
    run_or_raise(
        [etcdutl, "snapshot", "restore", database, f"--data-dir={data}", *options],
        lambda log: ClusterError(f"etcdutl cannot restore {database}: {log.splitlines()[-1]}"),
        env=child_environment(),
    )


def retire(cluster: Cluster, member: EtcdMember) -> None:
    """Stop a member of the earlier etcd and archive its data. Raises `ClusterError`."""
    cluster.stop([member.name])
    cluster.replace_disk(member.name)


def record_left_out(cluster: Cluster, members: Collection[str]) -> None:
    """Store which members have yet to rejoin, for `kessai status`. Raises `EtcdRequestError`."""
    key = Keys(cluster.topology.cluster).left_out
    value = LeftOutRecord(frozenset(members)).to_json()
    store(cluster, Put(key, value) if members else Delete(key))


def store(cluster: Cluster, change: Put | Delete) -> None:
    """Change one key. Raises `EtcdRequestError`."""
    with_etcd(cluster.topology, lambda etcd: etcd.transact((), [change]))


def missing_members(topology: Topology) -> list[EtcdMember]:
    """List the members that a takeover has left out of etcd; none if etcd does not answer."""
    for member in topology.etcd:
        with suppress(EtcdRequestError, CertificateError):
            admin = EtcdAdmin([member.client], topology.credentials(), _STATUS_TIMEOUT_S)
            if is_superseded(0, admin.revision()) and (missing := _without_vote(topology, admin)):
                return missing
    return []


def _without_vote(topology: Topology, admin: EtcdAdmin) -> list[EtcdMember]:
    """List the topology's members that are not voters of this etcd. Raises `EtcdRequestError`."""
    voters = {peers for peers, info in admin.members(stale=True).items() if not info.is_learner}
    return [member for member in topology.etcd if member.peers not in voters]


def rejoin_members(
    cluster: Cluster,
    left_out: Collection[str],
    report: Callable[[str], None],
    before_joining: Callable[[], None] = lambda: None,
) -> dict[str, str]:
    """Add the members that were `left_out` to etcd, empty. Return why some could not, by name.

    Each joins as a learner, so etcd needs it for a quorum only once it has caught up.
    `before_joining` is called first, unless no member can be reached. Raises `ClusterError`.
    """
    topology, tls = cluster.topology, cluster.topology.credentials()
    admin = EtcdAdmin([each.client for each in topology.etcd if each.name not in left_out], tls)
    patience.begin_change()
    await_members(partial(_remove_learners, admin))
    without_vote = await_members(partial(_without_vote, topology, admin))
    outside = [member for member in without_vote if member.name in left_out]
    problems = {}
    # All of them first: while one runs, it could be mistaken for the cluster's etcd.
    for member in outside:
        try:
            retire(cluster, member)
        except ClusterError as problem:
            if etcd_health.diagnose(member.client, tls).responds:
                raise ClusterError(
                    f"{member.name} runs, and must be stopped: {problem}"
                ) from problem
            problems[member.name] = str(problem)
    if not left_out or len(problems) < len(left_out):
        before_joining()
    for member in outside:
        if member.name in problems:
            continue
        advice = f"check its link and `kessai logs {member.name}`"
        try:
            await_members(partial(admin.add_member, member.peers, as_learner=True), advice)
            cluster.start([member.name])
            await_members(EtcdAdmin([member.client], tls).revision, advice)  # until it answers
            await_members(partial(_promote, topology, admin, member), advice)
            report(f"etcd member {member.name} has rejoined")
        except ClusterError as problem:
            problems[member.name] = str(problem)
            await_members(partial(_remove_learners, admin))
    return problems


def _promote(topology: Topology, admin: EtcdAdmin, learner: EtcdMember) -> None:
    """Give a learner its vote, through etcd's leader if that answers. Raises `EtcdRequestError`.

    A follower forwards the request without the caller's certificate, so with authentication the
    leader refuses it.
    """
    tls = topology.credentials()
    outside = _without_vote(topology, admin)
    voters = {member.name: member for member in topology.etcd if member not in outside}
    if leader := etcd_health.leader(voters.values(), tls):
        admin = EtcdAdmin([voters[leader].client], tls)
    admin.promote_member(learner.peers)


def _remove_learners(admin: EtcdAdmin) -> None:
    """Remove what a failed attempt has left, because etcd allows only one learner."""
    for peers, info in admin.members().items():
        if info.is_learner:
            admin.remove_member(peers)


def await_members[Result](
    request: Callable[[], Result], advice: str = "see `kessai status`"
) -> Result:
    """Repeat a request that etcd refuses while a member starts. Raises `ClusterError`."""
    try:
        with patience.patiently(_MEMBER_TIMEOUT_S) as command:
            command.renew_timeout()  # this wait is for another member than the last
            return patience.repeat(request, EtcdRequestError)
    except EtcdRequestError as problem:
        raise ClusterError(f"{problem}: {advice}, and run the command again") from problem
