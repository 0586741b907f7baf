"""Applies a host's archive from a bundle to /etc/kessai."""

import io
import shutil
import tarfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from deploy.hosts.agent import trust
from deploy.hosts.agent.system import (
    CONFIG,
    FIREWALL,
    MANIFEST,
    USER,
    AgentError,
    Manifest,
    run,
    states,
    systemctl,
)

_UNITS: Final = Path("/etc/systemd/system")
_DROP_IN: Final = "50-kessai-bundle.conf"
_LOCAL_FILE: Final = "environment"
"""The one file in a process's directory that belongs to the host's administrator."""

_PRIVILEGED_PORTS: Final = """\
[Service]
PrivateUsers=no
CapabilityBoundingSet=CAP_NET_BIND_SERVICE
AmbientCapabilities=CAP_NET_BIND_SERVICE
"""


def read_archive(archive: bytes) -> tuple[Manifest, dict[Path, bytes]]:
    """Parses a host's configuration archive into its manifest and its files by path.

    Raises `AgentError`.
    """
    files = {}
    try:
        with tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
            for member in tar:
                path = CONFIG / member.name
                content = tar.extractfile(member) if member.isfile() else None
                if content is None or ".." in path.parts or not path.is_relative_to(CONFIG):
                    raise AgentError(f"the archive has an unexpected entry: {member.name!r}")
                files[path] = content.read()
    except tarfile.TarError as problem:
        raise AgentError(f"the archive is damaged: {problem}") from problem
    if CONFIG / MANIFEST not in files:  # it is the last entry
        raise AgentError(f"the archive is incomplete: it has no {MANIFEST}")
    return Manifest.decode(files[CONFIG / MANIFEST]), files


def configure(
    cluster: str, archive: bytes, *, force: bool = False, allow_foreign_ca: bool = False
) -> list[str]:
    """Installs a configuration archive on this host, and returns the paths that changed.

    It starts no process.
    A process that the host no longer runs is stopped and loses its keys, but keeps its data.
    Stopping anything but a service needs `force`: a playbook would do it on all hosts at once.
    An archive that keeps none of the installed CAs needs `allow_foreign_ca`.
    """
    manifest, files = read_archive(archive)
    if manifest.cluster != cluster:
        raise AgentError(f"the archive is for cluster {manifest.cluster}, not {cluster}")
    _check_firewall_rules(files)
    if (CONFIG / MANIFEST).exists():
        before = Manifest.installed(cluster)
        if not allow_foreign_ca:
            _refuse_foreign_ca(files)
        _retire_removed_processes(before, manifest, force=force)
    copy = CONFIG / "host.tar"  # left by install.yml; an outdated one may hold retired keys
    if copy.exists() and copy.read_bytes() != archive:
        copy.unlink()
    files = dict(_drop_ins(manifest)) | files
    changed = [path for path, content in files.items() if write_file(path, content)]
    changed += _remove_stale_files(manifest, files)
    if any(path.is_relative_to(_UNITS) for path in changed):
        run("systemctl", "daemon-reload")
    _load_firewall_rules(manifest, [path for path in changed if path in files])
    return list(map(str, changed))


def write_file(path: Path, content: bytes) -> bool:
    """Replaces a file atomically, unless it is up to date. Returns whether it changed."""
    if path.exists() and path.read_bytes() == content:
        return False
    path.parent.mkdir(parents=True, exist_ok=True)
    part = path.with_name(f".{path.name}.part")
    part.touch(0o640 if path.is_relative_to(CONFIG) else 0o644)
    shutil.chown(part, group=USER)
    if path.match("postgres/passfile"):  # libpq ignores one that its group can read
        shutil.chown(part, user=USER)
        part.chmod(0o600)
    part.write_bytes(content)
    run("sync", part)
    part.replace(path)
    run("sync", path.parent)
    return True


def _check_firewall_rules(files: Mapping[Path, bytes]) -> None:
    """Raises `AgentError` if this host cannot load a node's connection limit.

    A node starts even if its rules fail to load, so this is where an operator learns of it.
    """
    for path, rules in files.items():
        if path.name == FIREWALL:
            if shutil.which("nft") is None:
                raise AgentError("[firewall] needs nftables on this host: apt install nftables")
            run("nft", "--check", "-f", "-", stdin=rules.decode())


def _load_firewall_rules(manifest: Manifest, written: Iterable[Path]) -> None:
    """Loads the connection limits among `written`, unless their nodes are stopped.

    A reconfiguration moves a node or coordinator without restarting the other nodes, which would
    go on limiting the probes and relays from its new address.
    """
    for path in written:
        if path.name == FIREWALL and states(manifest).get(path.parent.name) != "stopped":
            run("nft", "-f", path)


def _refuse_foreign_ca(files: Mapping[Path, bytes]) -> None:
    """Raises `AgentError` if a new CA file shares no CA with the installed one."""
    offered = trust.fingerprints({path.relative_to(CONFIG): each for path, each in files.items()})
    if problem := trust.conflict(trust.installed(CONFIG), offered):
        raise AgentError(f"{problem}. To proceed anyway, add --allow-foreign-ca")


def _retire_removed_processes(before: Manifest, after: Manifest, *, force: bool) -> None:
    """Stops the processes no longer assigned to this host, and deletes their configuration."""
    gone = [name for name, kind in before.kinds.items() if after.kinds.get(name) != kind]
    if not force:
        for name in gone:
            if before.kinds[name] != "service" and states(before)[name] != "stopped":
                raise AgentError(
                    f"{name} is running here, but not in this bundle: build the bundle from the "
                    f"running topology, and move or remove {name} with `kessai reconfigure`"
                )
    systemctl("disable --now --no-reload", map(before.unit, gone))
    for name in gone:
        shutil.rmtree(CONFIG / name, ignore_errors=True)
        (_UNITS / f"{before.unit(name)}.d" / _DROP_IN).unlink(missing_ok=True)


def _drop_ins(manifest: Manifest) -> Iterator[tuple[Path, bytes]]:
    """Yields the path and content of each process's systemd drop-in file.

    They order etcd before its clients, so that a leader can still hand over at shutdown.
    """
    etcd = " ".join(manifest.unit(name) for name, kind in manifest.kinds.items() if kind == "etcd")
    for name, kind in manifest.kinds.items():
        text = "# Generated from the Kessai bundle. Put your own settings in another file.\n"
        if etcd and kind != "etcd":
            text += f"[Unit]\nAfter={etcd}\n"
        if any(port < 1024 for port in manifest.ports.get(name, ())):
            text += _PRIVILEGED_PORTS
        yield _UNITS / f"{manifest.unit(name)}.d" / _DROP_IN, text.encode()


def _remove_stale_files(manifest: Manifest, files: Mapping[Path, bytes]) -> Iterator[Path]:
    """Deletes and yields the processes' configuration files that the new archive lacks."""
    for name in manifest.kinds:
        for path in sorted((CONFIG / name).rglob("*")):
            if path.is_file() and path not in files and path != CONFIG / name / _LOCAL_FILE:
                path.unlink()
                yield path
