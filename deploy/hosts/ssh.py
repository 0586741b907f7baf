"""Runs commands on hosts with the OpenSSH client, over one shared connection per host."""

import re
import shlex
import shutil
import subprocess
import tempfile
import weakref
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Final

from coordinator.runtime.installation import doc_path
from deploy.clusters import ClusterError
from deploy.topology import Host

TIMEOUT_S: Final = 120.0
_SSH_FAILED: Final = 255
_OPTIONS: Final = (
    *("-T", "-oBatchMode=yes", "-oLogLevel=ERROR", "-oConnectTimeout=15"),
    *("-oServerAliveInterval=5", "-oServerAliveCountMax=4"),
)
_NO_GREETING: Final = ("kex_exchange_identification", "banner exchange", "UNKNOWN port 65535")
_ADVICE: Final = {
    "Permission denied (": "the host rejected your SSH key; check the user name and `ssh-add -l`",
    "HAS CHANGED": "its host key differs from the one in known_hosts",
    "Host key verification failed": "its host key is unknown; connect once with ssh to verify it",
    "a password is required": "this user needs sudo without a password",
    "/usr/lib/kessai/bin/": f"is Kessai installed there? See {doc_path('install.md')}",
}


class HostUnreachable(ClusterError):
    """No SSH session could be established, or it broke."""


class Ssh:
    """A pool of connections. `config` replaces the user's OpenSSH configuration file, if set."""

    def __init__(self, config: str = "") -> None:
        self._client = ["ssh", *(["-F", config] if config else []), *_OPTIONS]
        # Not under TMPDIR, because a socket's path is limited to 108 bytes.
        self._sockets = Path(tempfile.mkdtemp(prefix="kessai-ssh-", dir="/tmp"))
        weakref.finalize(self, _dispose, self._sockets)

    def command(self, host: Host, words: Sequence[str], *, root: bool = False) -> list[str]:
        """The local command line that runs `words` on `host`."""
        if not shutil.which("ssh"):
            raise ClusterError("a topology with hosts needs ssh: install openssh-client")
        if root:
            as_root = '[ "$(id -u)" = 0 ] || set -- sudo -n "$@"; exec "$@"'
            words = ["sh", "-c", as_root, "sh", *words]
        # The idle limit ends a connection even if this process is killed.
        shared = ["-oControlMaster=auto", "-oControlPersist=120", "-S", f"{self._sockets}/%C"]
        return [*self._client, *shared, "--", host.ssh, shlex.join(words)]

    def run(
        self,
        host: Host,
        words: Sequence[str],
        stdin: bytes | IO[bytes] = b"",
        *,
        root: bool = False,
    ) -> bytes:
        """Runs a command on a host and returns its output. Raises `ClusterError`, naming the host.

        There is no time limit if `stdin` is a file, which may be large.
        """
        data, file = (stdin, None) if isinstance(stdin, bytes) else (None, stdin)
        try:
            done = subprocess.run(
                self.command(host, words, root=root),
                input=data,
                stdin=file,
                capture_output=True,
                timeout=None if file else TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise HostUnreachable(f"{host.name}: no response within {TIMEOUT_S:.0f} s") from None
        if done.returncode:
            stderr = done.stderr.decode(errors="replace").strip()
            error = error_for_failed_command(host, done.returncode, stderr)
            if isinstance(error, HostUnreachable) and any(each in stderr for each in _NO_GREETING):
                error = HostUnreachable(f"{error}{self._advise_on_jump_host(host)}")
            raise error
        return done.stdout

    def _advise_on_jump_host(self, host: Host) -> str:
        """Returns advice that names a host's jump host or proxy, or "" if it has none.

        A second process connects to it, and a shared connection discards that process's errors.
        """
        settings = subprocess.run(
            [*self._client, "-G", "--", host.ssh],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
        ).stdout.decode(errors="replace")
        if not (found := re.search(r"^proxy(?:jump (.+)|command .+)$", settings, re.MULTILINE)):
            return ""
        hop = f"the jump host {found[1]}" if found[1] else "its ProxyCommand"
        check = shlex.join([*self._client[: -len(_OPTIONS)], host.ssh, "true"])
        return f": {hop} failed, or cannot reach the host; `{check}` shows why"

    def close(self) -> None:
        """Closes the connections. The next command reopens its own."""
        _close_control_sockets(self._sockets)


def on_each[T](hosts: Iterable[Host], action: Callable[[Host], T]) -> dict[Host, T]:
    """Runs `action` for all hosts in parallel, then raises one `ClusterError` for all failures."""
    hosts = list(hosts)
    with ThreadPoolExecutor(len(hosts) or 1) as pool:
        futures = {host: pool.submit(action, host) for host in hosts}
    results, failures = {}, []
    for host, future in futures.items():
        try:
            results[host] = future.result()
        except ClusterError as problem:
            failures.append(str(problem))
    if failures:
        raise ClusterError("\n".join(failures))
    return results


def by_machine(machine_ids: dict[Host, str]) -> dict[str, Host]:
    """Indexes the hosts by machine id. Raises `ClusterError` if two are the same machine."""
    found: dict[str, Host] = {}
    for host, machine in machine_ids.items():
        if (other := found.setdefault(machine, host)) != host:
            raise ClusterError(
                f"{other.name} and {host.name} are the same machine, by host name and "
                "/etc/machine-id: check their `ssh`"
            )
    return found


def error_for_failed_command(host: Host, status: int, stderr: str) -> ClusterError:
    """Builds the exception for a failed SSH command from its exit status and stderr."""
    reason = stderr.splitlines()[-1].rstrip(".") if stderr else f"exit status {status}"
    reason += next((f": {advice}" for text, advice in _ADVICE.items() if text in stderr), "")
    if status == _SSH_FAILED:
        return HostUnreachable(f"{host.name}: cannot connect to {host.ssh}: {reason}")
    return ClusterError(f"{host.name}: {reason}")


def _close_control_sockets(sockets: Path) -> None:
    """Ends the shared SSH master connections whose sockets are in the directory `sockets`."""
    for socket in sockets.glob("*"):
        stop = ["ssh", "-F", "none", "-S", str(socket), "-O", "exit", "localhost"]
        subprocess.run(stop, stdin=subprocess.DEVNULL, capture_output=True, check=False)


def _dispose(sockets: Path) -> None:
    """Closes the SSH master connections, and deletes their socket directory."""
    _close_control_sockets(sockets)
    shutil.rmtree(sockets, ignore_errors=True)
