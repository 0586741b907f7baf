"""A cluster's certificate directory: its layout, and issuing and renewing certificates in it.

cluster-ca.pem, shops-ca.pem    the CA bundles, each with its `.key` if Kessai is the CA
revoked.json                    a copy of the revocation list
a1/, e1/, ...                   one directory per server process (coordinator/tls/connections.py)
operator/, watcher/, gateway/   the default client certificates, named `all`
ROLE/NAME/                      other clients, such as terminal/M42/T7/

If a server has the name of a role, such as `backup`, that role's default client is in ROLE/all/.
"""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from coordinator.runtime.addresses import split_address
from coordinator.runtime.atomic_files import (
    PRIVATE,
    open_atomically,
)
from coordinator.tls.connections import CERTIFICATE
from coordinator.tls.identity import ALL, read_identity
from coordinator.tls.names import CertificateError, Role
from coordinator.tls.revocations import RevocationList, is_revoked
from coordinator.tls.trust import (
    BUNDLES,
    TrustStore,
    bundle_for,
    is_issued_by,
    read_certificates,
    read_pem,
)
from deploy.tls.authority import KeyPair, generate_ca, load_ca, sign, upgrade_ca
from deploy.topology import Topology

DAYS: Final = 90

SERVER_ROLES: Final = frozenset({Role.NODE, Role.COORDINATOR, Role.ETCD})

CLIENT_KEY: Final = "client-key.pem"
CLIENT_CERTIFICATE: Final = "client-cert.pem"
"""The two parts of `certificate.pem`, for clients that cannot read a combined file (Java)."""


class Holder(NamedTuple):
    """The subject of a certificate, and the hosts at which it accepts connections.

    `other_hosts` are included in new certificates, but an existing one is valid without them.
    """

    role: Role
    name: str
    hosts: tuple[str, ...] = ()
    other_hosts: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.role}/{self.name}"

    @property
    def required(self) -> bool:
        """Whether this certificate is mandatory: true for servers and the default operator."""
        return self.role in SERVER_ROLES or (self.role, self.name) == (Role.OPERATOR, ALL)

    def file(self, folder: Path) -> Path:
        """Returns the path of this server's or client's `certificate.pem` below `folder`."""
        return folder_of(folder, self.role, self.name) / CERTIFICATE


SALES_SITE: Final = Holder(Role.SALES, ALL, other_hosts=("localhost", "127.0.0.1"))


def holders(topology: Topology) -> Iterator[Holder]:
    """Yield each process and default client of the topology that needs a TLS certificate."""
    for node in topology.nodes:
        required = (_host(node.terminals), _host(node.peers), *node.paths)
        yield Holder(Role.NODE, node.name, required, (_host(node.replication), _host(node.metrics)))
    for member in topology.etcd:
        hosts = [_host(member.client), _host(member.peers), *member.paths]
        if hosts[1].startswith("127."):  # etcd also checks a peer's source address
            hosts.append("127.0.0.1")
        yield Holder(Role.ETCD, member.name, tuple(hosts))
    for coordinator in topology.coordinators:
        yield Holder(Role.COORDINATOR, coordinator.name)
    for role in (Role.OPERATOR, Role.WATCHER, Role.GATEWAY):
        yield Holder(role, ALL)
    yield SALES_SITE


def inventory(folder: Path, topology: Topology) -> list[Holder]:
    """Return the servers and clients that have, or must have, a certificate in `folder`."""
    found = [each for each in holders(topology) if each.required or each.file(folder).exists()]
    for role in sorted(set(Role) - SERVER_ROLES):
        default = Holder(role, ALL)
        if str(default) not in map(str, found) and default.file(folder).exists():
            found.append(default)
        for path in sorted((folder / role).glob("*/*" if role is Role.TERMINAL else "*")):
            # Kubernetes mounts a secret's files through hidden directories.
            name = path.relative_to(folder / role).as_posix()
            if name != ALL and not path.name.startswith(".") and (path / CERTIFICATE).exists():
                found.append(Holder(role, name))
    return found


def folder_of(folder: Path, role: Role, name: str = ALL) -> Path:
    """Return the directory that contains one holder's certificate files."""
    if role in SERVER_ROLES:
        return folder / name
    nested = folder / role / name
    if name == ALL and not nested.exists() and not _belongs_to_server(folder / role):
        return folder / role
    return nested


def _belongs_to_server(directory: Path) -> bool:
    """Whether `directory` holds the TLS certificate of the server after which it is named."""
    try:
        identity = read_identity(read_certificates(directory / CERTIFICATE)[0])
    except CertificateError:
        return False
    return identity.role in SERVER_ROLES and identity.name == directory.name


def has_ca_key(folder: Path) -> bool:
    """Whether Kessai can issue certificates in `folder`."""
    return any((folder / name).with_suffix(".key").exists() for name in BUNDLES)


def refuse_other_cluster(folder: Path, cluster: str) -> None:
    """Raise `CertificateError` if `folder` is the certificate directory of another cluster."""
    path = Holder(Role.OPERATOR, ALL).file(folder)
    try:
        owner = read_identity(read_certificates(path)[0]).cluster
    except CertificateError:
        return
    if owner != cluster:
        raise CertificateError(
            f"{folder} has the certificates of cluster {owner}, not {cluster}: give each cluster "
            f"its own directory. If {owner} no longer exists, delete {path.parent} first"
        )


def create(folder: Path, topology: Topology) -> None:
    """Generate TLS keys and certificates for every server and default client, and missing CAs.

    Raises `CertificateError`, also rather than replace a certificate from another CA.
    """
    for holder in holders(topology):
        _refuse_foreign(folder, holder)
    cas = {name: _load_or_create_ca(folder / name, topology.cluster) for name in BUNDLES}
    TrustStore(folder).check_separation()
    for holder in holders(topology):
        _issue(folder, cas[bundle_for(holder.role)], topology.cluster, holder)


def new_servers(folder: Path, topology: Topology) -> list[Holder]:
    """Return the servers that still need a TLS certificate and that we can issue one for."""
    return [
        each
        for each in holders(topology)
        if each.role in SERVER_ROLES
        and os.path.exists((folder / bundle_for(each.role)).with_suffix(".key"))
        and not os.path.lexists(each.file(folder).parent)
    ]


def add_new_servers(folder: Path, topology: Topology) -> None:
    """Issue certificates to the topology's servers that have none yet (`new_servers`).

    No existing file is changed. Raises `CertificateError`.
    """
    for holder in new_servers(folder, topology):
        _issue(folder, load_ca(folder / bundle_for(holder.role)), topology.cluster, holder)


def reissue(folder: Path, cluster: str, holder: Holder) -> None:
    """Issue or replace a server's certificate, for all its hosts. Raises `CertificateError`."""
    _refuse_foreign(folder, holder)
    _issue(folder, load_ca(folder / bundle_for(holder.role)), cluster, holder)


def issue(folder: Path, cluster: str, role: Role, name: str, hosts: Iterable[str] = ()) -> Path:
    """Issue or replace one certificate, and return its directory. Raises `CertificateError`."""
    holder, bundle = Holder(role, name, tuple(hosts)), folder / bundle_for(role)
    _refuse_foreign(folder, holder)
    if not bundle.exists():
        raise CertificateError(
            f"{folder} has no CA. If {cluster} exists already, copy its certificates there. "
            "Only for a new cluster, run `kessai certificates create` first"
        )
    if role is Role.TERMINAL and not holder.file(folder).exists():
        terminal = name.partition("/")[2]
        for other in (folder / role).glob(f"*/{terminal}/{CERTIFICATE}"):
            raise CertificateError(duplicate_terminal(terminal, other.parents[1].name))
    _issue(folder, _load_or_create_ca(bundle, cluster), cluster, holder)
    return holder.file(folder).parent


def renew(
    folder: Path, topology: Topology, revoked: RevocationList
) -> Iterator[tuple[Holder, bool | CertificateError]]:
    """Replace every certificate in `folder` that is not revoked.

    Yields each holder with True (renewed), False (revoked) or the error that prevented its renewal.
    """
    cas: dict[str, KeyPair] = {}
    for holder in inventory(folder, topology):
        try:
            if is_revoked(read_identity(read_certificates(holder.file(folder))[0]), revoked):
                yield holder, False
                continue
            _refuse_foreign(folder, holder)
            if (bundle := bundle_for(holder.role)) not in cas:
                cas[bundle] = _load_or_create_ca(folder / bundle, topology.cluster)
            _issue(folder, cas[bundle], topology.cluster, holder)
        except CertificateError as problem:
            yield holder, problem
        else:
            yield holder, True


def duplicate_terminal(terminal: str, merchant: str) -> str:
    """The error message for a terminal ID that `merchant` already uses."""
    return (
        f"terminal ID {terminal} already belongs to merchant {merchant}; IDs must be unique across "
        "merchants, because totals and idempotency keys are kept per terminal ID"
    )


def _host(address: str) -> str:
    """The host part of `host:port`."""
    return split_address(address)[0]


def _refuse_foreign(folder: Path, holder: Holder) -> None:
    """Raise `CertificateError` if the existing certificate was not signed by the cluster's CA."""
    path, bundle = holder.file(folder), folder / bundle_for(holder.role)
    if not path.exists():
        return
    if bundle.exists():
        try:
            certificate = read_certificates(path)[0]
        except CertificateError:
            return  # a damaged file is repaired by issuing it again
        if is_issued_by(certificate, read_certificates(bundle)):
            return
    raise CertificateError(
        f"{path} was not issued by a CA in {bundle}, and is left unchanged: renew it with its own "
        "CA, or delete it to get a new one from Kessai"
    )


def _load_or_create_ca(bundle: Path, cluster: str) -> KeyPair:
    """Load a CA from its PEM bundle and key file, or generate it if neither file exists."""
    name, key_file = f"{cluster} {bundle.stem}", bundle.with_suffix(".key")
    if not bundle.exists():
        if key_file.exists():
            raise CertificateError(
                f"{bundle} is missing: restore it, or delete {key_file.name} to create a new CA"
            )
        ca = generate_ca(name)
        _write(key_file, ca.key_pem)
        _write(bundle, ca.certificate_pem)
        return ca
    stored = load_ca(bundle)
    if (ca := upgrade_ca(stored, name)) is not stored:
        _write(bundle, read_pem(bundle).replace(stored.certificate_pem, ca.certificate_pem))
    return ca


def _issue(folder: Path, ca: KeyPair, cluster: str, holder: Holder) -> None:
    """Sign a new certificate for `holder`, and write its files."""
    hosts = (*holder.hosts, *holder.other_hosts)
    pair = sign(ca, cluster, holder.role, holder.name, hosts=hosts, days=DAYS)
    files = {name: read_pem(folder / name) for name in BUNDLES}
    if holder.role not in SERVER_ROLES:
        files |= {CLIENT_KEY: pair.key_pem, CLIENT_CERTIFICATE: pair.certificate_pem}
    files[CERTIFICATE] = pair.key_pem + pair.certificate_pem
    for name, content in files.items():
        _write(holder.file(folder).with_name(name), content)


def _write(path: Path, content: bytes) -> None:
    """Replace a file atomically. Only the directory's owner can read it, even if root writes it."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open_atomically(path, PRIVATE) as file:
            file.write(content)
            if os.geteuid() == 0:
                owner = path.parent.stat()
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
    except OSError as problem:
        raise CertificateError(f"cannot write {path}: {problem.strerror}") from problem
