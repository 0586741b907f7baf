"""The layout of an installed host, and access to its systemd."""

import argparse
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

BIN: Final = Path("/usr/lib/kessai/bin")
CONFIG: Final = Path("/etc/kessai")
DATA: Final = Path("/var/lib/kessai")
FIREWALL: Final = "firewall.nft"
"""A node's limit of new connections, in its directory of `CONFIG`."""
MANIFEST: Final = "host.json"
MANIFEST_FORMAT: Final = 1
USER: Final = "kessai"

_NAME: Final = re.compile(r"[a-z][a-z0-9-]*")
_FIRST_JOURNAL_LINES: Final = 10_000


class AgentError(Exception):
    """A request was refused or failed. The message is for the operator."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """What a host runs: `kinds` maps each process to its unit template, such as "node".

    `ports` has the TCP ports of every server in the cluster, by name.
    """

    cluster: str
    host: str
    kinds: dict[str, str]
    ports: dict[str, list[int]]
    format: int = MANIFEST_FORMAT

    @classmethod
    def decode(cls, data: bytes) -> Manifest:
        """Parses the file that lists a host's cluster and processes.

        Raises `AgentError` unless `data` is a manifest in a known format.
        """
        try:
            fields = json.loads(data)
            if fields["format"] != MANIFEST_FORMAT:
                raise AgentError(f"{MANIFEST} has format {fields['format']}: upgrade the package")
            manifest = cls(**fields)
            # These names become parts of paths and of unit names.
            for name in (manifest.cluster, *manifest.kinds, *manifest.kinds.values()):
                if not _NAME.fullmatch(name):
                    raise AgentError(f"{MANIFEST} is damaged: {name!r} is not a valid name")
            return manifest
        except (AttributeError, KeyError, TypeError, ValueError) as problem:
            raise AgentError(f"{MANIFEST} is damaged: {problem!r}") from problem

    @classmethod
    def installed(cls, cluster: str) -> Manifest:
        """Reads this host's manifest. Raises `AgentError` unless the host belongs to `cluster`."""
        if not (CONFIG / MANIFEST).exists():
            raise AgentError("this host is not configured: run the bundle's install.yml")
        found = cls.decode((CONFIG / MANIFEST).read_bytes())
        if found.cluster != cluster:
            raise AgentError(f"this host belongs to cluster {found.cluster}, not {cluster}")
        return found

    def unit(self, name: str) -> str:
        """Returns a process's systemd unit. Raises `AgentError` if this host lacks the process."""
        if name not in self.kinds:
            raise AgentError(f"{name!r} is not configured on this host: run install.yml")
        return unit_name(self.kinds[name], name)


def unit_name(kind: str, name: str) -> str:
    """Returns the systemd unit name of the process `name`, whose type is `kind`."""
    return f"kessai-{kind}@{name}.service"


def run(*command: str | Path, stdin: str = "") -> str:
    """Runs a program and returns its output. Raises `AgentError` if it fails."""
    done = subprocess.run(
        command, input=stdin, capture_output=True, encoding="utf-8", errors="replace", check=False
    )
    if done.returncode:
        raise AgentError(f"{command[0]} failed: {done.stderr.strip() or done.returncode}")
    return done.stdout


def systemctl(action: str, units: Iterable[str]) -> None:
    """Runs `systemctl` with `action`, which may include options, on the units if there are any."""
    if units := list(units):
        run("systemctl", *action.split(), *units)


def states(manifest: Manifest) -> dict[str, str]:
    """The state of each process: running, paused, crashed (awaiting a restart) or stopped."""
    if not manifest.kinds:
        return {}
    shown = run("systemctl", "show", "-pMainPID,SubState", *map(manifest.unit, manifest.kinds))
    found = {}
    for name, block in zip(manifest.kinds, shown.split("\n\n"), strict=True):
        unit = dict(line.split("=", 1) for line in block.splitlines())
        try:
            status = Path(f"/proc/{unit['MainPID']}/status").read_text()
        except FileNotFoundError, ProcessLookupError:
            found[name] = "crashed" if unit["SubState"] == "auto-restart" else "stopped"
        else:
            found[name] = "paused" if "\nState:\tT" in status else "running"
    return found


def _read_log(manifest: Manifest, name: str, cursor: str) -> dict[str, str]:
    """Return a process's output after `cursor` (empty: its recent output), and the next cursor."""
    start = f"--after-cursor={cursor}" if cursor else f"--lines={_FIRST_JOURNAL_LINES}"
    match = f"_SYSTEMD_UNIT={manifest.unit(name)}"
    output = run("journalctl", "--quiet", "--all", "--output=cat", "--show-cursor", start, match)
    text, _, end = output.rpartition("-- cursor: ")
    return {"text": text, "cursor": end.strip() if text else cursor}


def command_line(
    description: str | None,
) -> tuple[argparse.ArgumentParser, Callable[..., argparse.ArgumentParser]]:
    """Builds an agent's argument parser, with the `status` and `journal` actions.

    Also returns the function that adds another action.
    """
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("cluster")
    add_action = parser.add_subparsers(dest="action", required=True).add_parser
    add_action("status", help="show the state of each process")
    log = add_action("journal", help="show a process's output")
    log.add_argument("name")
    log.add_argument("cursor")
    return parser, add_action


def observe(manifest: Manifest, arguments: argparse.Namespace) -> dict[str, str]:
    """Returns the process states for the `status` action, or a process's log for `journal`."""
    if arguments.action == "status":
        return states(manifest)
    return _read_log(manifest, arguments.name, arguments.cursor)


def print_result(action: Callable[[], object]) -> None:
    """Prints the result as JSON, or exits with status 1 and a one-line error."""
    try:
        print(json.dumps(action()))
    except (AgentError, OSError) as problem:
        sys.exit(" ".join(str(problem).split()))
