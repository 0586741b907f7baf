"""Locates or downloads PostgreSQL, and builds the command lines that run it."""

import os
import re
import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from deploy.environment import child_environment
from deploy.local.tools.tool import Tool, ToolMissing, version_of

MIN_VERSION: Final = 14

LOCAL_PARAMETERS: Final[Mapping[str, str]] = {
    "unix_socket_directories": "",  # a socket's path is limited to 107 bytes
    "dynamic_shared_memory_type": "mmap",  # a killed server leaves nothing in /dev/shm
    "jit": "off",  # LLVM is not downloaded
}
"""Server settings that every local PostgreSQL needs."""

# PostgreSQL refuses to run as root, and another account may be unable to reach the checkout or the
# interpreter. Both wrappers change the user id and keep access to root's files. The second works
# in containers, which usually forbid user namespaces.
_NON_ROOT_WRAPPERS: Final = (
    "unshare --map-user=65534 --map-group=65534",
    "setpriv --reuid=65534 --regid=65534 --clear-groups --securebits=+no_setuid_fixup "
    "--inh-caps=+dac_override --ambient-caps=+dac_override",
)


@dataclass(frozen=True, slots=True)
class PostgresPrograms:
    """The `bin` directory of a PostgreSQL installation."""

    folder: Path

    def command(self, program: str, *arguments: str | Path) -> list[str]:
        """The command line of one of PostgreSQL's programs."""
        return self.wrap(self.folder / program, *arguments)

    def wrap(self, *command: str | Path) -> list[str]:
        """Returns `command` prefixed to run as non-root with PostgreSQL's library path."""
        return [*_non_root_wrapper(), *_library_wrapper(self.folder), *map(str, command)]


def _library_wrapper(folder: Path) -> list[str]:
    """The command prefix that sets LD_LIBRARY_PATH for a downloaded PostgreSQL."""
    root, packaged, _ = str(folder).rpartition("/usr/lib/postgresql/")
    if not (root and packaged):
        return []
    found = [each for lib in ("lib", "usr/lib") for each in Path(root, lib).glob("*-linux-gnu")]
    paths = filter(None, [*map(str, found), os.environ.get("LD_LIBRARY_PATH")])
    return ["env", f"LD_LIBRARY_PATH={':'.join(paths)}"]


@cache
def _non_root_wrapper() -> list[str]:
    """The command prefix that avoids running PostgreSQL as root, which it refuses."""
    if os.geteuid() != 0:
        return []
    for wrapper in map(str.split, _NON_ROOT_WRAPPERS):
        try:
            subprocess.run(
                [*wrapper, "true"], env=child_environment(), capture_output=True, check=True
            )
        except OSError, subprocess.CalledProcessError:
            continue
        return wrapper
    raise ToolMissing(
        "PostgreSQL cannot run as root, and neither unshare nor setpriv can change the user id "
        "here: run Kessai as another user"
    )


def _check_postgres_version(postgres: Path) -> None:
    """Raises `ToolMissing` unless a binary is PostgreSQL of a supported version."""
    output = version_of(*_library_wrapper(postgres.resolve().parent), postgres)
    version = re.search(r"\(PostgreSQL\) (\d+)", output)
    if version is None or int(version[1]) < MIN_VERSION:
        raise ToolMissing(f"{postgres} is not PostgreSQL {MIN_VERSION} or later")


POSTGRES: Final = Tool(
    packages=("postgresql",),
    dependencies=r"postgresql(-client)?-\d+|lib(?!llvm|z3|.*perl).*",
    inside="usr/lib/postgresql/*/bin/postgres",
    check=_check_postgres_version,
    variable="KESSAI_POSTGRES",
    requirement=f"PostgreSQL {MIN_VERSION} or later",
)


def find(report: Callable[[str], None] = lambda line: None) -> PostgresPrograms:
    """Locates an installed PostgreSQL, or else downloads one. Raises `ToolMissing`."""
    return PostgresPrograms(POSTGRES.find(report=report).resolve().parent)
