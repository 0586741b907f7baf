"""Which of the caller's environment variables reach a cluster and its load generator.

etcd, gRPC, Locust, gevent and Python all take options from the environment, and etcd sends peer
traffic through `HTTPS_PROXY`. Such settings are meant for other systems, so child processes get an
allowlist. Programs that download (pip, apt, mmdebstrap) keep the whole environment.
"""

import os
from fnmatch import fnmatchcase
from typing import Final

PASS_ENV: Final = "KESSAI_PASS_ENV"
"""Names or glob patterns of more variables to inherit, separated by commas or spaces."""

_INHERITED: Final = (
    *("PATH", "HOME", "USER", "LOGNAME", "TMPDIR", "XDG_STATE_HOME", "KESSAI_*"),
    *("LANG", "LC_*", "TZ", "TZDIR", "PYTHONTZPATH", "PYTHONUTF8"),
    # Where the interpreter finds its libraries and caches bytecode.
    *("LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPATH", "PYTHONUSERBASE", "PYTHONNOUSERSITE"),
    *("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX"),
)


def child_environment() -> dict[str, str]:
    """The environment for a node, coordinator, etcd member, etcd tool or load generator."""
    patterns = (*_INHERITED, *os.environ.get(PASS_ENV, "").replace(",", " ").split())
    return {
        name: value
        for name, value in os.environ.items()
        if any(fnmatchcase(name, pattern) for pattern in patterns)
    }


def drop_grpc_variables() -> None:
    """Delete this process's `GRPC_*` environment variables, except the allowed ones.

    Call before importing `grpc`.
    No channel option overrides variables such as `GRPC_SSL_CIPHER_SUITES`.
    """
    for name in os.environ.keys() - child_environment().keys():
        if name.startswith("GRPC_"):
            del os.environ[name]
