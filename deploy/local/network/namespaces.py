"""Re-executes the current command in private network and mount namespaces.

They disappear with their last process. Root is not needed if user namespaces are allowed.
"""

import os
import subprocess
import sys
from typing import Final

from deploy.clusters import ClusterError

MARK: Final = "KESSAI_OUTSIDE"
"""The environment variable that identifies the original network namespace."""

_UNSHARE_COMMANDS: Final = (
    ["unshare", "--net", "--mount"],
    ["unshare", "--net", "--mount", "--map-root-user"],
)
# `ip` names namespaces under /run, so mount a private one.
_INSIDE: Final = ("sh", "-c", 'mount -t tmpfs tmpfs /run && exec "$@"', "sh")
_PROBE: Final = "netns add trial\nlink add trial type veth peer name trial netns trial\n"
_HELP: Final = (
    "run it as root, on Linux with network namespaces and veth, with iproute2 and util-linux; in a "
    "container, use --privileged; if user namespaces are disabled, see `sysctl "
    "kernel.apparmor_restrict_unprivileged_userns kernel.unprivileged_userns_clone`"
)


def inside() -> bool:
    """Whether this process runs in the private network namespace of a local cluster."""
    return os.environ.get(MARK, _namespace_id()) != _namespace_id()


def check_allowed() -> None:
    """Raise `ClusterError` unless this user can create a private network namespace."""
    _unshare_command()


def enter() -> None:
    """Re-executes this command in a private network namespace, unless it is already in one.

    Call it before creating threads, connections or open files. Raises `ClusterError`.
    """
    if inside():
        return
    command = [*_unshare_command(), *_INSIDE]
    sys.stdout.flush()
    sys.stderr.flush()
    os.environ[MARK] = _namespace_id()
    os.execvp(command[0], [*command, sys.executable, *sys.orig_argv[1:]])


def _unshare_command() -> list[str]:
    """The first `unshare` command that works on this machine."""
    error = ""
    for command in _UNSHARE_COMMANDS:
        try:
            tried = subprocess.run(
                [*command, *_INSIDE, "ip", "-batch", "-"],
                input=_PROBE,
                capture_output=True,
                text=True,
                timeout=30,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as problem:
            error = str(problem)
            continue
        if tried.returncode == 0:
            return command
        error = (tried.stderr.strip().splitlines() or [f"status {tried.returncode}"])[-1]
    raise ClusterError(f"cannot create a network namespace ({error}): {_HELP}")


def _namespace_id() -> str:
    """Returns the id of this process's network namespace; empty if it is not on Linux."""
    try:
        return os.readlink("/proc/self/ns/net")
    except OSError:
        return ""  # not Linux
