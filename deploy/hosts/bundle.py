"""Writes a bundle: everything needed to install a cluster on hosts without internet access.

bundle.json                 format number, cluster, package version and etcd
kessai.deb                  the same for every host; has no secrets
hosts/NAME.tar              a host's settings and private keys
inventory.json, *.yml       for Ansible
trust.py                    the playbooks' check of the installed CAs
topology.toml               for the health checks of upgrade.yml and patch.yml
monitoring/                 for Prometheus, Alertmanager and Grafana
"""

import json
import shlex
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, Literal

import msgspec

from coordinator.runtime.atomic_files import (
    PRIVATE,
    write_atomically,
)
from coordinator.runtime.installation import doc_path
from coordinator.runtime.settings import SettingsError, dump, read
from deploy import own_files
from deploy.clusters import ClusterError
from deploy.hosts import package
from deploy.hosts.agent import trust
from deploy.hosts.agent.configure import read_archive
from deploy.hosts.agent.system import CONFIG
from deploy.hosts.archive import host_archive
from deploy.inputs.values import InputError
from deploy.local import etcd
from deploy.local.etcd_record import EtcdBinary
from deploy.monitoring import config as monitoring
from deploy.state import PROJECT
from deploy.tls.certificates import add_new_servers
from deploy.tls.checks import require_usable
from deploy.topology import Topology
from deploy.topology.toml_file import topology_toml

_INDEX: Final = "bundle.json"
_PACKAGE: Final = "kessai.deb"


class Bundle(msgspec.Struct, frozen=True):
    """The contents of bundle.json. `log_format` is the newest that the packaged nodes read.

    `etcd` is the packaged binary. Bundles of earlier releases do not name it.
    """

    cluster: str
    version: str
    log_format: int
    format: Literal[1] = 1
    etcd: EtcdBinary | None = None


def read_bundle(folder: Path, cluster: str) -> Bundle:
    """Reads the metadata of the host installation bundle in a folder.

    Raises `ClusterError` unless `folder` is a bundle for `cluster`.
    """
    try:
        found = read(folder / _INDEX, Bundle)
    except SettingsError as problem:
        raise ClusterError(f"{folder} is not a bundle: {problem}") from problem
    if found.cluster != cluster:
        raise ClusterError(f"{folder} is a bundle for {found.cluster}, not for {cluster}")
    return found


def host_archives(topology: Topology) -> dict[str, bytes]:
    """Builds each host's configuration archive, after issuing certificates to new servers.

    Raises `ClusterError` or `CertificateError`.
    """
    if not topology.hosts:
        raise ClusterError(f"{topology.cluster} has no [[hosts]]: see {doc_path('install.md')}")
    if topology.patroni:
        raise ClusterError("Kessai does not install PostgreSQL on hosts: set `postgres.dsn`")
    if not Path(topology.tls).exists():
        raise ClusterError(
            f"{topology.tls} does not exist. If {topology.cluster} is installed already, copy its "
            "certificate directory there. Only for a new cluster, run `kessai certificates create`"
        )
    require_usable(Path(topology.tls), topology)
    add_new_servers(Path(topology.tls), topology)
    return {host.name: host_archive(topology, host) for host in topology.hosts}


def write_bundle(
    topology: Topology,
    folder: Path,
    report: Callable[[str], None],
    etcd_binary: Path | None = None,
) -> Bundle:
    """Writes a host installation bundle to `folder`. Raises `ClusterError`, `CertificateError`."""
    archives = host_archives(topology)
    files = {f"hosts/{name}.tar": content for name, content in archives.items()}
    files |= {each.name: each.read_bytes() for each in Path(__file__).parent.glob("*.yml")}
    files["trust.py"] = Path(trust.__file__).read_bytes()
    files["topology.toml"] = topology_toml(topology)
    editable = [folder / name for name in (*files, "inventory.json") if "/" not in name]
    try:
        if any(each.name not in (_PACKAGE, package.PARTIAL) for each in folder.glob("*")):
            read_bundle(folder, topology.cluster)  # never overwrite other files
        for file in editable:
            own_files.require_replaceable(file, lambda _: True)  # the folder is a bundle
        folder.mkdir(parents=True, exist_ok=True)
        binary = etcd_binary or etcd.find(report=report)
        built = package.build(folder / _PACKAGE, report, binary)
        packaged = EtcdBinary.at(binary)
        bundle = Bundle(topology.cluster, built.version, built.log_format, etcd=packaged)
        (folder / _INDEX).write_bytes(dump(bundle))
        files["inventory.json"] = json.dumps(
            _ansible_inventory(topology, bundle, archives), indent=2
        ).encode()
        for stale in folder.glob("hosts/*.tar"):
            stale.unlink()
        for name, content in files.items():
            (folder / name).parent.mkdir(mode=0o700, exist_ok=True)
            write_atomically(folder / name, content, PRIVATE)
        for file in editable:
            own_files.record(file)
    except InputError as problem:
        raise ClusterError(str(problem)) from problem
    except OSError as problem:
        raise ClusterError(f"cannot write the bundle {folder}: {problem}") from problem
    monitoring.write(topology, folder / "monitoring")
    return bundle


def _ansible_inventory(
    topology: Topology, bundle: Bundle, archives: Mapping[str, bytes]
) -> dict[str, object]:
    """Builds the Ansible inventory of the topology's hosts, with the playbooks' variables."""
    hosts: dict[str, dict[str, object]] = {}
    for host in topology.hosts:
        user, _, address = host.ssh.rpartition("@")
        files = read_archive(archives[host.name])[1]
        cas = trust.fingerprints({path.relative_to(CONFIG): each for path, each in files.items()})
        hosts[host.name] = {"ansible_host": address, "kessai_cas": cas}
        hosts[host.name] |= {"ansible_user": user} if user else {}
    variables = {
        "ansible_pipelining": True,
        # The default adds compression, which only slows the transfer of the package.
        "ansible_ssh_args": "-o ControlMaster=auto -o ControlPersist=60s",
        "ansible_python_interpreter": "auto_silent",
        "kessai_cluster": bundle.cluster,
        "kessai_version": bundle.version,
        "kessai_command": [sys.executable, str(PROJECT / "kessai.py")],
        "kessai_topology": "{{ inventory_dir }}/topology.toml",
    }
    if topology.ssh_config:
        variables["ansible_ssh_common_args"] = shlex.join(["-F", topology.ssh_config])
    return {"all": {"hosts": hosts, "vars": variables}}
