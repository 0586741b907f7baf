"""Configures this host, and manages the processes and data of its Kessai cluster."""

import argparse
import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from coordinator.cluster_id import ClusterIdFile
from deploy.hosts.agent import fault
from deploy.hosts.agent.configure import configure
from deploy.hosts.agent.system import (
    CONFIG,
    DATA,
    MANIFEST,
    USER,
    AgentError,
    Manifest,
    command_line,
    observe,
    print_result,
    run,
    states,
    systemctl,
)
lazy from node.storage import StoreRefused, repair

DATA_DIRECTORIES: Final = {"node": "disk", "etcd": "member"}
"""Where each kind of server keeps its data, within its state directory."""

_POSTGRES_LEDGER_ID: Final = "postgres-ledger-id"  # importing it would load the storage engine
_JOINING: Final = Path("/run/kessai-join")
_MEMBER_LIST: Final = re.compile(r"[\w.:/=,\[\]-]*", re.ASCII)


def main() -> None:
    """The entry point of /usr/lib/kessai/bin/admin."""
    parser, add_action = command_line(__doc__)
    add_action("identify", help="show the machine's identity, unless it has another cluster")
    apply = add_action("configure", help="apply a host archive from standard input")
    apply.add_argument(
        "--force", action="store_true", help="stop the running programs that the archive omits"
    )
    apply.add_argument(
        "--allow-foreign-ca", action="store_true", help="accept CAs that the host does not trust"
    )
    add_action("cluster-id", help="show the id of the ledger that the cluster last had")
    add_action("record-id", help="record that id").add_argument("id")
    add_action("forget-id", help="let the cluster start on an empty ledger")
    for action, text in (
        ("start", "start processes, now and at boot"),
        ("stop", "stop processes until they are started again"),
    ):
        add_action(action, help=text).add_argument("names", nargs="+")
    join = add_action("join", help="start etcd members that were added to a running etcd cluster")
    join.add_argument("--members", default="", help="etcd's members, if some are still missing")
    join.add_argument("names", nargs="+")
    for action, text in (
        ("has-data", "show whether a node or etcd member has data"),
        ("new-disk", "archive the data of a stopped node or etcd member"),
        ("repair-checksums", "verify a stopped node's data, and rewrite its page checksums"),
        ("put-data", "give an empty, stopped server the tar archive on standard input"),
    ):
        add_action(action, help=text).add_argument("name")
    os.umask(0o022)
    print_result(lambda: _dispatch(parser.parse_args()))


def _dispatch(arguments: argparse.Namespace) -> object:
    """Runs the admin agent action named on the command line, and returns its result."""
    if arguments.action == "configure":
        return configure(
            arguments.cluster,
            sys.stdin.buffer.read(),
            force=arguments.force,
            allow_foreign_ca=arguments.allow_foreign_ca,
        )
    if arguments.action == "identify":
        return _identify(arguments.cluster)
    manifest = Manifest.installed(arguments.cluster)
    match arguments.action:
        case "cluster-id":
            return _cluster_id_file().read()
        case "record-id":
            _cluster_id_file().write(arguments.id)
        case "forget-id":
            _forget_cluster_id(manifest)
        case "has-data":
            return _has_data(manifest, arguments.name)
        case "start":
            _start(manifest, arguments.names)
        case "join":
            _start(manifest, arguments.names, _join_variables(arguments.members))
        case "stop":
            units = list(map(manifest.unit, arguments.names))
            fault.release(arguments.names)
            systemctl("disable --now --no-reload", units)
        case "new-disk":
            _archive_data(manifest, arguments.name)
        case "repair-checksums":
            return _repair_checksums(manifest, arguments.name)
        case "put-data":
            _put_data(manifest, arguments.name)
        case _:
            return observe(manifest, arguments)
    return None


def _identify(cluster: str) -> str:
    """Returns this host's machine id and name. Fails if the host belongs to another cluster."""
    if (CONFIG / MANIFEST).exists():
        Manifest.installed(cluster)
    # Machines that were cloned from one image may share the ID.
    return f"{Path('/etc/machine-id').read_text().strip()} {os.uname().nodename}"


def _cluster_id_file() -> ClusterIdFile:
    """Returns the file that records which cluster's ledger this host belongs to."""
    return ClusterIdFile(CONFIG / "cluster.id")


def _forget_cluster_id(manifest: Manifest) -> None:
    """Deletes this host's cluster id file and its nodes' PostgreSQL ledger id files."""
    _cluster_id_file().delete()
    for name in manifest.kinds:
        (DATA / name / _POSTGRES_LEDGER_ID).unlink(missing_ok=True)


def _join_variables(members: str) -> str:
    """Returns the environment with which an etcd member joins `members`, or the topology's."""
    if not _MEMBER_LIST.fullmatch(members):
        raise AgentError(f"{members!r} is not a list of etcd members")
    variables = "ETCD_INITIAL_CLUSTER_STATE=existing\n"
    return f"{variables}ETCD_INITIAL_CLUSTER={members}\n" if members else variables


def _start(manifest: Manifest, names: list[str], join_variables: str = "") -> None:
    """Enables and starts the named processes' systemd units."""
    units = list(map(manifest.unit, names))
    fault.repair(manifest, names)
    _JOINING.mkdir(exist_ok=True)
    for name in names:
        if join_variables:
            (_JOINING / name).write_text(join_variables)
        else:
            (_JOINING / name).unlink(missing_ok=True)
    systemctl("enable --no-reload", units)
    systemctl("start", units)


def _data_directory(manifest: Manifest, name: str) -> Path:
    """Returns the data directory of a node or etcd member. Raises `AgentError` for other names."""
    if manifest.kinds.get(name) not in DATA_DIRECTORIES:
        raise AgentError(f"{name!r} is not a node or etcd member of this host")
    return DATA / name / DATA_DIRECTORIES[manifest.kinds[name]]


def _has_data(manifest: Manifest, name: str) -> bool:
    """Whether a node or etcd member has data on this host."""
    data = _data_directory(manifest, name)
    # An etcd member creates its directory even if it then fails to join.
    return (data / "wal" if manifest.kinds[name] == "etcd" else data).exists()


def _stopped_data_directory(manifest: Manifest, name: str) -> Path:
    """A process's data directory. Raises `AgentError` unless it is stopped."""
    data = _data_directory(manifest, name)
    if states(manifest)[name] != "stopped":
        raise AgentError(f"{name} is running: its disk cannot be replaced; stop it first")
    return data


def _archive_data(manifest: Manifest, name: str) -> None:
    """Moves a stopped process's data directory aside."""
    data = _stopped_data_directory(manifest, name)
    if data.exists():
        archives = (data.with_name(f"aside-{number}") for number in itertools.count(1))
        data.rename(next(each for each in archives if not each.exists()))
        run("sync", data.parent)


def _switch_to_owner(folder: Path) -> None:
    """Continues as the service user, who controls `folder`: root must not follow its links."""
    os.setgroups([])
    os.setgid(folder.stat().st_gid)
    os.setuid(folder.stat().st_uid)


def _repair_checksums(manifest: Manifest, name: str) -> str:
    """Repairs a stopped node's page checksums, and returns where the original data is kept."""
    data = _stopped_data_directory(manifest, name)
    if manifest.kinds[name] != "node" or not data.exists():
        raise AgentError(f"{name} has no ledger in {data}")
    _switch_to_owner(data.parent)
    os.umask(0o077)
    try:
        return str(repair.repair_page_checksums(data.parent))
    except StoreRefused as problem:
        raise AgentError(str(problem)) from problem


def _put_data(manifest: Manifest, name: str) -> None:
    """Installs an uploaded data directory for a stopped node that has no data.

    The data directory appears last, so an interrupted transfer leaves the node empty.
    """
    data = _stopped_data_directory(manifest, name)
    if data.exists():
        raise AgentError(f"{name} already has data in {data}")
    data.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    shutil.chown(data.parent, USER, USER)
    _switch_to_owner(data.parent)
    with tempfile.TemporaryDirectory(prefix=".incoming-", dir=data.parent) as work:
        if subprocess.run(["tar", "--extract", "--gzip"], cwd=work, check=False).returncode:
            raise AgentError(f"the data of {name} could not be unpacked")
        run("sync", "--file-system", work)
        for entry in sorted(Path(work).iterdir(), key=lambda each: each.name == data.name):
            entry.rename(data.parent / entry.name)
    run("sync", data.parent)
