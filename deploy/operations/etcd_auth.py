"""Maps the cluster's certificates to etcd users with least privilege (docs/etcd.md).

etcd takes the user name from the common name (CN) of the client certificate. The functions raise
`CertificateError` and `EtcdRequestError`, and leave an external etcd alone.
"""

from functools import partial
from pathlib import Path
from typing import Final

from cryptography.x509.oid import NameOID

from coordinator.etcd.admin import ROOT, Grant
from coordinator.etcd.client import HEALTH_KEY
from coordinator.records import Keys
from coordinator.tls.identity import MERCHANT_ROLES, read_identity
from coordinator.tls.names import CertificateError, Role
from coordinator.tls.revocations import (
    REVOKED_FILE,
    RevocationList,
    is_revoked,
    parse_time,
    read_revocations,
)
from coordinator.tls.trust import read_certificates
from deploy.clusters import patience
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.etcd_client import admin
from deploy.tls.certificates import Holder, inventory
from deploy.topology import Topology

_READER: Final = "kessai-reader"
_ROLES: Final = {
    Role.OPERATOR: ROOT,
    Role.NODE: "kessai-node",
    Role.COORDINATOR: "kessai-coordinator",
}
"""The etcd role by certificate role. Every other client is a `_READER`."""


def applies(topology: Topology) -> bool:
    """Whether etcd authentication can be used: the topology has its own etcd and certificates.

    A local Patroni uses etcd's HTTP gateway, which does not authenticate by certificate.
    """
    return topology.secured and bool(topology.etcd) and not topology.patroni


def is_enabled(topology: Topology) -> bool:
    """Whether the topology's own etcd checks permissions."""
    return applies(topology) and patience.repeat(admin(topology).auth_enabled)


def enable(topology: Topology) -> None:
    """Create the missing etcd roles and users, then turn on authentication. Safe under load."""
    if not applies(topology):
        return
    etcd, wanted = admin(topology), users(topology, _revoked(topology))
    patience.begin_change()
    for role, grants in _grants(Keys(topology.cluster)).items():
        patience.repeat(partial(etcd.add_role, role, grants))
    for user, role in wanted.items():
        patience.repeat(partial(etcd.add_user, user, role))
    patience.repeat(etcd.enable_auth)


def add_users(topology: Topology) -> None:
    """Create etcd users for new certificates, if etcd authentication is on."""
    if is_enabled(topology):
        enable(topology)


def remove_user(topology: Topology, holder: Holder) -> bool:
    """Delete the etcd user that belongs to a certificate; return False if it cannot be done.

    It is not while authentication is off, or if another holder in use has the same common name.
    """
    file = holder.file(Path(topology.tls))
    if not (is_enabled(topology) and file.exists()):
        return False
    user = _common_name(file)
    if user in users(topology, _revoked(topology), without=holder):
        return False
    patience.repeat(partial(admin(topology).remove_user, user))
    return True


def remove_revoked_users(topology: Topology) -> None:
    """Delete the etcd users whose certificates are revoked.

    Such users were created before etcd had the revocations.
    """
    if not is_enabled(topology):
        return
    folder, revoked = Path(topology.tls), _revoked(topology)
    for holder in inventory(folder, topology):
        if _uses_etcd(holder) and _is_revoked(holder.file(folder), revoked):
            remove_user(topology, holder)


def users(
    topology: Topology, revoked: RevocationList, without: Holder | None = None
) -> dict[str, str]:
    """Map each etcd user to its role, from the cluster's unrevoked certificates.

    The default operator is always included: without it, nobody could administer etcd.
    """
    folder = Path(topology.tls)
    found = {ROOT: ROOT}
    for holder in inventory(folder, topology):
        if not _uses_etcd(holder):
            continue
        file = holder.file(folder)
        excluded = str(holder) == str(without) or _is_revoked(file, revoked)
        if excluded and not (holder.role is Role.OPERATOR and holder.required):
            continue
        user, role = _common_name(file), _ROLES.get(holder.role, _READER)
        if found.setdefault(user, role) != role:
            raise CertificateError(
                f"{file}: the common name {user!r} is also used for the etcd role {found[user]}; "
                "certificates of different roles need different common names"
            )
    return found


def _uses_etcd(holder: Holder) -> bool:
    """Whether a certificate holder is a client of etcd."""
    return holder.role not in MERCHANT_ROLES and holder.role is not Role.ETCD


def _is_revoked(file: Path, revoked: RevocationList) -> bool:
    """Whether the certificate in `file` is on the revocation list."""
    return is_revoked(read_identity(read_certificates(file)[0]), revoked)


def _revoked(topology: Topology) -> RevocationList:
    """Read the certificate revocation list, merged from etcd and the certificate directory.

    The directory has a copy only if Kessai is the CA, and a restored etcd may lack entries.
    """
    prefix = Keys(topology.cluster).revoked
    listing = with_etcd(topology, lambda etcd: etcd.list(prefix))
    listed = {each.key.removeprefix(prefix): parse_time(each.value) for each in listing.pairs}
    return read_revocations(Path(topology.tls) / REVOKED_FILE) | listed


def _grants(keys: Keys) -> dict[str, list[Grant]]:
    """The key permissions of each etcd role."""
    # Earlier releases treat a denied health check as a failed one.
    read = [Grant(keys.prefix), Grant(HEALTH_KEY)]
    fail_over = [Grant(key, write=True) for key in (keys.configuration, keys.leader, keys.events)]
    return {
        ROOT: [],
        _READER: read,
        _ROLES[Role.NODE]: [*read, *fail_over, Grant(keys.nodes, write=True)],
        _ROLES[Role.COORDINATOR]: [*read, *fail_over, Grant(keys.reports, write=True)],
    }


def _common_name(file: Path) -> str:
    """Return the common name (CN) in a certificate file, which etcd uses as the user name."""
    names = read_certificates(file)[0].subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    if not names:
        raise CertificateError(f"{file} has no common name (CN), which etcd needs as the user name")
    return str(names[-1].value)
