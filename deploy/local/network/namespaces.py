"""The way into a network of our own, where nothing that we do is seen by the machine.

Everything there ends with the last process in it. No root is needed where users may have namespaces
of their own.
"""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Final

from deploy.clusters import ClusterError

MARK: Final = "KESSAI_OUTSIDE"
"""The environment variable that names the network from which we came."""

_WAYS: Final = (
    ["unshare", "--net", "--mount"],
    ["unshare", "--net", "--mount", "--map-root-user"],
)
# `ip` keeps its namespaces below /run: here they are to have names for us alone.
_INSIDE: Final = ("sh", "-c", 'mount -t tmpfs tmpfs /run && exec "$@"', "sh")
_TRIAL: Final = "netns add trial\nlink add trial type veth peer name trial netns trial\n"
_HELP: Final = (
    "run it as root, on Linux with network namespaces and veth, with iproute2 and util-linux; in a "
    "container, give that --privileged; where users may have no namespaces, see `sysctl "
    "kernel.apparmor_restrict_unprivileged_userns kernel.unprivileged_userns_clone`"
)


def inside() -> bool:
    """Are we in such a network?"""
    return os.environ.get(MARK, _here()) != _here()


def enter() -> None:
    """Go on in a network of our own: this process begins anew there, with its command line. Returns
    at once if it is there already.

    Call it first of all, before threads, connections or files that matter: none of them come along.
    Raises `ClusterError`.
    """
    if inside():
        return
    way = [*_way(), *_INSIDE]
    sys.stdout.flush()
    sys.stderr.flush()
    os.environ[MARK] = _here()
    os.execvp(way[0], [*way, sys.executable, *sys.orig_argv[1:]])


def _way() -> list[str]:
    """The first one that works, tried in a fraction of a second."""
    said = ""
    for way in _WAYS:
        try:
            tried = subprocess.run(
                [*way, *_INSIDE, "ip", "-batch", "-"],
                input=_TRIAL,
                capture_output=True,
                text=True,
                timeout=30,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as problem:
            said = str(problem)
            continue
        if tried.returncode == 0:
            return way
        said = (tried.stderr.strip().splitlines() or [f"status {tried.returncode}"])[-1]
    raise ClusterError(f"no network namespace can be made here ({said}): {_HELP}")


def _here() -> str:
    try:
        return os.readlink("/proc/self/ns/net")
    except OSError:
        return ""  # not Linux
