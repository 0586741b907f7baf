"""Generates the Compose file that `kessai compose` prints, as JSON (a subset of YAML)."""

import logging
import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import msgspec

from coordinator.bootstrap import EXIT_LEDGER_LOST, BootstrapRequest, LedgerLost
from coordinator.configuration import majority
from coordinator.runtime.log_rotation import BACKUPS, MAX_MIB
from deploy.clusters import ClusterError
from deploy.local import etcd
from deploy.local.edits import edits_ignored_at_start
from deploy.local.folder import Folder
from deploy.local.processes import coordinator_command, node_command
from deploy.operations.initialisation import plan_of
from deploy.topology import Topology, readdressed
from deploy.topology.changes import describe_edits
from node.ballast import LIMIT_VARIABLE, SMALL_MIB
from node.settings import topology_beside
from node.storage.recovery import DISK

ETCD: Final = Path("/usr/bin/etcd")
PYTHON: Final = "python3"
"""The interpreter inside the image."""

INIT: Final = "init"

USER: Final = (os.getuid() or 10001, os.getgid() or 10001)
"""The containers' uid and gid: the caller's, or 10001 instead of root."""

_log: Final = logging.getLogger(__name__)


def mounts(root: Path, name: str) -> dict[Path, str]:
    """A container's bind mounts and their modes: only its own settings, key and data."""
    folder = Folder(root)
    own = {
        folder.settings(name): "ro",
        topology_beside(folder.settings(name)): "ro",
        root / "certificates" / ("operator" if name == INIT else name): "ro",
        folder.data(name): "rw",
    }
    if name == INIT:
        own[folder.identity] = "rw"
    return {path: mode for path, mode in own.items() if path.exists()}


def subnet(cluster: str) -> str:
    """Derives a Compose subnet from the cluster name: stable, as etcd stores member addresses."""
    return f"198.18.{96 + crc32(cluster.encode()) % 31}"


def addresses(topology: Topology, subnet: str) -> dict[str, str]:
    """Assigns each process of the topology an IP address in `subnet`, by process name."""
    names = [name for place in topology.places() for name in topology.at(place)]
    return {name: f"{subnet}.{number}" for number, name in enumerate(names, 10)}


def require_supported(topology: Topology) -> None:
    """Raises `ClusterError` for a topology that Compose cannot run."""
    if topology.external_etcd:
        raise ClusterError("a Compose cluster runs its own etcd: use [[etcd]], not [external_etcd]")
    if topology.postgres:
        raise ClusterError("Compose runs only the embedded engine: use `kessai up` with [postgres]")
    refuse_acquirers(topology)


def refuse_acquirers(topology: Topology) -> None:
    """Raises `ClusterError` for a topology with acquirers, which containers do not support."""
    if topology.acquirers:
        raise ClusterError(
            "a cluster in containers cannot have [[acquirers]]: run it as local processes "
            "(`kessai up`, or `--on processes` in a drill) or on hosts"
        )


def document(
    topology: Topology, root: Path, image: str, *, new_ledger: bool = False
) -> dict[str, Any]:
    """Prepares settings, certificates and data directories, and returns the Docker Compose file.

    Raises `LedgerLost` if the cluster has lost all its data, unless `new_ledger` is set.
    """
    require_supported(topology)
    root = root.resolve()
    hosts = addresses(topology, subnet(topology.cluster))
    topology = readdressed(topology, {name: (address,) for name, address in hosts.items()})
    topology = msgspec.structs.replace(topology, tls=str(root / "certificates"))
    folder = Folder(root)
    if new_ledger:
        folder.record_id(topology, "")
    has_data = any((folder.data(node.name) / DISK).exists() for node in topology.nodes)
    if (former_id := folder.id_file(topology).read()) and not has_data:
        raise LedgerLost(topology.cluster, former_id, command="compose")
    if ignored := describe_edits(edits_ignored_at_start(root, topology)):
        _log.warning("a start does not apply every edit: %s", ignored)
    folder.prepare(topology, in_use=False)
    folder.identity.mkdir(exist_ok=True)
    _write_bootstrap_request(topology, folder)
    services = {
        name: _service_definition(root, name, image, command)
        | {"networks": {"centre": {"ipv4_address": hosts[name]}}, "restart": "unless-stopped"}
        for name, command in _commands(topology, folder).items()
    }
    for node in topology.nodes:
        alive = shlex.quote(str(folder.data(node.name) / "alive"))
        test = _escape(f'at=$(stat -c %Y {alive}) && [ "$(date +%s)" -lt $((at + 10)) ]')
        services[node.name]["healthcheck"] = {"test": ["CMD-SHELL", test], "interval": "10s"}
    make = [PYTHON, "-m", "coordinator.bootstrap", str(folder.settings(INIT))]
    loop = f'until "$@"; do [ $? -ne {EXIT_LEDGER_LOST} ] || exit {EXIT_LEDGER_LOST}; sleep 1; done'
    with_retries = ["sh", "-c", loop, "sh", *make]
    services[INIT] = _service_definition(root, INIT, image, with_retries) | {"networks": ["centre"]}
    for each in topology.coordinators:  # before initialisation they would see a failed site
        services[each.name]["depends_on"] = {INIT: {"condition": "service_completed_successfully"}}
    return {
        "name": f"kessai-{topology.cluster}",
        "services": services,
        "networks": {
            "centre": {"ipam": {"config": [{"subnet": f"{subnet(topology.cluster)}.0/24"}]}}
        },
    }


def _write_bootstrap_request(topology: Topology, folder: Folder) -> None:
    """Write the settings of the container that creates the initial configuration."""
    request = BootstrapRequest(
        topology.cluster,
        topology.etcd_endpoints,
        topology.timings.etcd_deadline_ms,
        str(folder.root / "certificates" / "operator"),
        plan_of(topology),
        str(folder.id_file(topology).path),
    )
    folder.write(folder.settings(INIT), msgspec.json.encode(request))


def _commands(topology: Topology, folder: Folder) -> dict[str, Sequence[str]]:
    """Build the command line of each etcd member, node and coordinator."""
    # A member without data beside a majority with data is a replacement.
    with_data = [each for each in topology.etcd if etcd.has_data(folder.data(each.name))]
    exists = len(with_data) >= majority(len(topology.etcd))
    commands: dict[str, Sequence[str]] = {
        member.name: etcd.command(
            ETCD,
            topology,
            member,
            folder.data(member.name),
            join=exists and member not in with_data,
        )
        for member in topology.etcd
    }
    commands |= {
        node.name: node_command(folder.settings(node.name), PYTHON) for node in topology.nodes
    }
    commands |= {
        each.name: coordinator_command(folder.settings(each.name), PYTHON)
        for each in topology.coordinators
    }
    return commands


def _service_definition(
    root: Path, name: str, image: str, command: Sequence[str]
) -> dict[str, Any]:
    """Builds one process's Compose service and, as root, gives its user the mounted files."""
    seen = mounts(root, name)
    if os.getuid() == 0:
        for path in seen:
            for each in (path, *path.glob("*.pem")):
                os.chown(each, *USER, follow_symlinks=False)  # a container could plant a symlink
    return {
        "image": image,
        # An image of this name is built locally. In a registry, it would be somebody else's.
        **({"pull_policy": "never"} if image.startswith("kessai:") else {}),
        "command": [_escape(each) for each in command],
        # Compose injects the proxies of ~/.docker/config.json, and etcd's peers would use them.
        "environment": {"NO_PROXY": "*", "no_proxy": "*", LIMIT_VARIABLE: str(SMALL_MIB)},
        "hostname": name,
        "user": "{}:{}".format(*USER),
        "volumes": [_bind_mount_definition(path, mode) for path, mode in seen.items()],
        "read_only": True,
        "cap_drop": ["ALL"],
        "security_opt": ["no-new-privileges:true"],
        "logging": {
            "driver": "json-file",
            "options": {"max-size": f"{MAX_MIB}m", "max-file": str(1 + BACKUPS)},
        },
        "stop_grace_period": "30s",
    }


def _bind_mount_definition(path: Path, mode: str) -> str | dict[str, Any]:
    """Formats a Compose volume entry that mounts `path` at the same path in the container."""
    name = _escape(str(path))
    if ":" in name:  # the short syntax cannot express it
        return {"type": "bind", "source": name, "target": name, "read_only": mode == "ro"}
    return f"{name}:{name}:{mode}"


def _escape(text: str) -> str:
    """Protect `text` from Compose's variable interpolation."""
    return text.replace("$", "$$")
