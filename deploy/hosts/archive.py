"""Generates a host's archive: the settings and keys of its own processes, and no others."""

import dataclasses
import io
import json
import shlex
import tarfile
from collections.abc import Generator, Iterator
from pathlib import Path

from msgspec.structs import replace

from coordinator.runtime.addresses import split_address
from coordinator.runtime.settings import dump
from coordinator.tls.connections import CERTIFICATE
from coordinator.tls.identity import ALL
from coordinator.tls.names import Role
from deploy.clusters import ClusterError
from deploy.hosts.agent.system import BIN, CONFIG, DATA, FIREWALL, MANIFEST, Manifest
from deploy.hosts.database_files import relocate_dsn
from deploy.hosts.environment_file import read_environment
from deploy.inputs.values import InputError
from deploy.local import etcd
from deploy.tls.certificates import SERVER_ROLES
from deploy.topology import EtcdMember, Host, HostService, Node, Topology
from deploy.topology.acquirers import check_files
from deploy.topology.installed import encode_installed
from deploy.topology.toml_file import topology_toml
from node.settings import topology_beside

Files = Iterator[tuple[str, bytes]]


def kind_of(topology: Topology, name: str) -> str:
    """Returns the type of the named process: "node", "etcd", "coordinator" or "service"."""
    kinds = {each.name: "node" for each in topology.nodes}
    kinds |= {each.name: "etcd" for each in topology.etcd}
    kinds |= {each.name: "coordinator" for each in topology.coordinators}
    return kinds.get(name, "service")


def ports_of(server: Node | EtcdMember) -> list[int]:
    """The TCP ports on which a server listens."""
    return [split_address(address)[1] for _, address in server.addresses()]


def host_archive(topology: Topology, host: Host) -> bytes:
    """A reproducible tar archive of the host's /etc/kessai. Raises `ClusterError`."""
    try:
        files = list(_host_files(topology, host))
    except OSError as problem:
        raise ClusterError(
            f"{host.name} needs {problem.filename}, which cannot be read: {problem.strerror}"
        ) from problem
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files:
            if name in tar.getnames():
                raise ClusterError(f"{host.name} would receive two files named {name}")
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o640
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def _host_files(topology: Topology, host: Host) -> Files:
    """Yields every file of a host's configuration archive."""
    processes = {name: _program_files(topology, name) for name in host.programs}
    processes |= {each.name: _service_files(topology, each) for each in host.services}
    for name, files in processes.items():
        yield from ((f"{name}/{path}", content) for path, content in files)
    servers: tuple[Node | EtcdMember, ...] = (*topology.nodes, *topology.etcd)
    manifest = Manifest(
        topology.cluster,
        host.name,
        kinds={name: kind_of(topology, name) for name in host.processes},
        ports={each.name: ports_of(each) for each in servers},
    )
    yield MANIFEST, json.dumps(dataclasses.asdict(manifest), indent=2).encode()


def _program_files(topology: Topology, name: str) -> Files:
    """Yields the settings and certificates of one node, coordinator or etcd member."""
    yield from _certificate_files(topology, name)
    installed = yield from _relocate(topology, name)
    match kind_of(topology, name):
        case "node":
            installed = yield from relocate_dsn(installed, CONFIG / name)
            installed = yield from _relocate_acquirers(installed, name)
            yield "settings.json", dump(installed.settings(name, DATA / name))
            yield topology_beside(Path("settings.json")).name, encode_installed(topology)
            if topology.firewall:
                port = split_address(topology.terminal_endpoints[name])[1]
                inside = topology.ip_addresses(topology.programs)
                yield FIREWALL, topology.firewall.ruleset(name, port, inside).encode()
        case "coordinator":
            yield "settings.json", dump(installed.coordinator_settings(name))
        case "etcd":
            yield "etcd.env", "".join(_etcd_variables(installed, name)).encode()


def _relocate(topology: Topology, name: str) -> Generator[tuple[str, bytes], None, Topology]:
    """Yields the etcd credential files for a host; returns the topology with on-host paths.

    The paths are those that process `name` uses on its host.
    """
    if external := topology.external_etcd:
        for key, path in external.files().items():
            yield f"etcd/{key}", Path(path).read_bytes()
        paths = {key: str(CONFIG / name / "etcd" / key) for key in external.files()}
        topology = replace(topology, external_etcd=replace(external, **paths))
    return replace(topology, tls=str(CONFIG / name / "certificates"))


def _relocate_acquirers(
    topology: Topology, node: str
) -> Generator[tuple[str, bytes], None, Topology]:
    """Yields the acquirers' PEM files for one node; returns the topology with on-host paths."""
    try:
        check_files(topology.acquirers)
    except InputError as problem:
        raise ClusterError(str(problem)) from problem
    relocated = []
    for each in topology.acquirers:
        names = {key: f"acquirers/{each.name}/{key}.pem" for key in each.files()}
        for key, path in each.files().items():
            yield names[key], Path(path).read_bytes()
        paths = {key: str(CONFIG / node / name) for key, name in names.items()}
        relocated.append(replace(each, **paths))
    return replace(topology, acquirers=tuple(relocated))


def _etcd_variables(topology: Topology, name: str) -> Iterator[str]:
    """Yields an etcd member's options as lines of an environment file."""
    member = next(each for each in topology.etcd if each.name == name)
    for option in etcd.command(BIN / "etcd", topology, member, DATA / name)[1:]:
        key, _, value = option.removeprefix("--").partition("=")
        yield f"ETCD_{key.upper().replace('-', '_')}={value}\n"


def _service_files(topology: Topology, service: HostService) -> Files:
    """Yields (path, content) for the certificates and config of a service such as backup."""
    for holder in dict.fromkeys(service.certificates):
        if holder.partition("/")[0] not in set(Role) - SERVER_ROLES:
            roles = ", ".join(sorted(set(Role) - SERVER_ROLES))
            raise ClusterError(f"certificates of {service.name}: {holder} is not one of {roles}")
        is_program = holder in topology.programs  # a service must not get that program's key
        yield from _certificate_files(topology, f"{holder}/{ALL}" if is_program else holder)
    hosts = tuple(replace(host, services=()) for host in topology.hosts)
    installed = yield from _relocate(replace(topology, hosts=hosts, ssh_config=""), service.name)
    yield "topology.toml", topology_toml(installed)
    yield ".command", f"exec /usr/bin/kessai {shlex.join(service.command)}\n".encode()
    sources = list(map(Path, service.files))
    yield (
        ".environment",
        b"".join(read_environment(each) for each in sources if each.match("*.env")),
    )
    for source in sources:
        for file in sorted(source.rglob("*")) if source.is_dir() else [source]:
            if not file.is_dir():
                yield str(file.relative_to(source.parent)), file.read_bytes()


def _certificate_files(topology: Topology, holder: str) -> Files:
    """Yields (archive path, content) for each TLS file of one server or client."""
    folder = Path(topology.certificate(holder))
    if not (folder / CERTIFICATE).exists():
        raise ClusterError(f"{folder} has no certificate: issue it with `kessai certificates`")
    for file in sorted(folder.iterdir()):
        if file.is_file():  # subdirectories belong to other holders of the role
            yield f"certificates/{holder}/{file.name}", file.read_bytes()
