"""Size-based rotation of the log files of nodes, coordinators and etcd."""

import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

LOG_FILE: Final = "KESSAI_LOG_FILE"
"""The environment variable that names the file standard error goes to, and turns rotation on."""

MAX_MIB: Final = 16
BACKUPS: Final = 4


def rotate_stderr(log: Path) -> None:
    """Rotate the log file that standard error writes to, once it reaches its size limit.

    At `MAX_MIB`, `log` is renamed to `log.1` and a new file is started.

    It replaces the descriptors, so tracebacks and output of C libraries follow, which
    `logging.handlers` cannot do. On an error, output continues to go to the old file.
    """
    with suppress(OSError):
        current = os.fstat(2)
        if current.st_size < MAX_MIB * 2**20:
            return
        if log.exists() and os.path.samestat(current, log.stat()):
            names = [log, *(Path(f"{log}.{number}") for number in range(1, BACKUPS + 1))]
            for number in reversed(range(BACKUPS)):
                with suppress(FileNotFoundError):
                    names[number].replace(names[number + 1])
        with log.open("ab") as fresh:
            for descriptor in (2, 1):
                if os.path.samestat(current, os.fstat(descriptor)):
                    os.dup2(fresh.fileno(), descriptor)


def etcd_options(log: Path) -> list[str]:
    """Return the command-line flags that make etcd write and rotate its own log file.

    `log` is relative to etcd's working directory.
    """
    limits = json.dumps({"maxsize": MAX_MIB, "maxbackups": BACKUPS})
    return [
        f"--log-outputs={log}",
        "--enable-log-rotation=true",
        f"--log-rotation-config-json={limits}",
    ]
