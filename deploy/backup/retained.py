"""The state outside the ledger that a restore carries over from the cluster that it replaces."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from coordinator.configuration import majority
from coordinator.keyvalue import EtcdRequestError, KeyValueRequests
from coordinator.records import Keys
from coordinator.tls.names import CertificateError
from coordinator.tls.revocations import REVOKED_FILE, RevocationList, parse_time, read_revocations
from deploy.backup import ObjectDamaged
from deploy.clusters import ClusterError, etcd_health, patience
from deploy.clusters.cluster_status import with_etcd
from deploy.local import etcd
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.operations import etcd_auth
from deploy.topology import Topology

_ETCD_START_S: Final = 30.0


@dataclass
class RetainedState:
    """Revocations, whether etcd authenticates clients, and the record of a failover pause."""

    revoked: dict[str, datetime] = field(default_factory=dict)
    has_etcd_auth: bool = False
    pause: bytes | None = None

    def add_revocations(self, more: RevocationList) -> None:
        """Merges certificate revocations to keep across a restore. The later date wins."""
        for key, cutoff in more.items():
            self.revoked[key] = max(cutoff, self.revoked.get(key, cutoff))


def read_revocation_lists(
    topology: Topology,
    copies: Mapping[str, bytes | None],
    on_damage: Callable[[ObjectDamaged], None],
    report: Callable[[str], None],
) -> RetainedState:
    """Merges the certificate revocation lists of the nodes and of the certificate directory.

    A copy is None if it could not be read. `on_damage` is called only if no copy is intact.
    """
    state, damaged = RetainedState(), []
    for where, content in copies.items():
        try:
            state.add_revocations(msgspec.json.decode(content or b"", type=dict[str, datetime]))
        except msgspec.MsgspecError:
            damaged.append(where)
    if damaged:
        problem = f"cannot read the revocations in {', '.join(damaged)}"
        if len(damaged) == len(copies):
            on_damage(ObjectDamaged(problem))
        else:
            report(f"Warning: {problem}; using the other nodes' copies")
    if topology.secured and topology.tls:
        try:
            state.add_revocations(read_revocations(Path(topology.tls) / REVOKED_FILE))
        except CertificateError as unreadable:
            on_damage(ObjectDamaged(str(unreadable)))
    return state


def read_local_copies(data: Path) -> dict[str, bytes | None]:
    """Reads the certificate revocation list in each node directory below `data`."""
    copies: dict[str, bytes | None] = {}
    for file in sorted(data.glob(f"*/{REVOKED_FILE}")):
        try:
            copies[str(file)] = file.read_bytes()
        except OSError:
            copies[str(file)] = None
    return copies


def read_stopped_etcd(
    cluster: ProcessCluster, state: RetainedState, report: Callable[[str], None]
) -> None:
    """Briefly starts a stopped cluster's etcd to read the settings that a restore must keep."""
    topology, folder, keys = cluster.topology, Folder(cluster.root), Keys(cluster.topology.cluster)
    members = [each for each in topology.etcd if etcd.has_data(folder.data(each.name))]
    if not members:
        return
    quorum = majority(len(topology.etcd))

    def is_settled() -> bool:
        """Whether etcd has a healthy quorum, or too few members left to form one."""
        checks = (etcd_health.health(each.client, topology.credentials()) for each in members)
        return (
            len(cluster.running()) < quorum or sum(c.ok or bool(c.alarm) for c in checks) >= quorum
        )

    async def read(client: KeyValueRequests) -> None:
        """Saves etcd's certificate revocations and failover pause, to keep across a restore."""
        pairs = (await client.list(keys.revoked)).pairs
        state.add_revocations(
            {p.key.removeprefix(keys.revoked): parse_time(p.value) for p in pairs}
        )
        state.pause = next((each.value for each in (await client.list(keys.pause)).pairs), None)

    report("reading the settings in the previous etcd")
    try:
        if len(members) >= quorum:
            cluster.start([each.name for each in members])
            cluster.wait(is_settled, _ETCD_START_S, 0.1)
        if len(cluster.running()) < quorum:
            raise ClusterError("too few of its members start")
        state.has_etcd_auth = etcd_auth.is_enabled(topology)
        with_etcd(topology, read)
    except (CertificateError, ClusterError, EtcdRequestError) as problem:
        report(
            f"Warning: cannot read the previous etcd ({problem}). If you had run `kessai init "
            "--etcd-auth` or `kessai pause`, run it again after the restore"
        )
        patience.current().renew_timeout()  # the restore starts another etcd
    finally:
        for member in members:  # one at a time: a stopping leader waits to transfer its leadership
            cluster.stop([member.name])
