"""Reads runtime.lock, which pins the runtime's conda packages. Run this module to update it."""

import platform
from pathlib import Path
from typing import Final
lazy import asyncio

lazy import rattler

from deploy.clusters import ClusterError
lazy from deploy.local.tools import conda

FILE: Final = Path(__file__).with_name("runtime.lock")
SERIES: Final = "3.15"
SUBDIRS: Final = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
"""conda's name for each CPU architecture that has a runtime."""

_HEADER: Final = """\
# The Python of the Debian package and the container image, from conda-forge. To update it:
#    .venv/bin/python -m deploy.local.tools.runtime_lock
"""
_OLDEST_SYSTEM: Final = {"__glibc": "2.34", "__unix": "0"}  # as in the Debian package's `Depends`
_LEFT_OUT: Final = frozenset(
    # The host has these, and its package manager keeps them up to date. libstdcxx is not among
    # them: on Arm, SQLite needs ICU, which needs a newer one than Debian 12 has.
    {"ca-certificates", "libgcc", "tzdata"}
    # Nothing that remains in the runtime loads these.
    | {"_openmp_mutex", "libgomp", "python_abi", "tk"}
    | {f"ld_impl_{subdir}" for subdir in SUBDIRS.values()}
)


def read_pins() -> dict[str, str]:
    """Return the SHA-256 of each package for this CPU, by its path in the channel.

    Raises `ClusterError` for another CPU architecture.
    """
    machine = platform.machine()
    if machine not in SUBDIRS:
        raise ClusterError(
            f"packages and images can be built only on {' or '.join(SUBDIRS)}, not on {machine}"
        )
    entries = [line.split() for line in FILE.read_text().splitlines() if not line.startswith("#")]
    return {path: sha256 for sha256, path in entries if path.startswith(f"{SUBDIRS[machine]}/")}


def read_python_version() -> str:
    """Return the pinned interpreter's version, such as 3.15.1. Raises `ClusterError`."""
    # A package's file is called NAME-VERSION-BUILD.conda.
    packages = [Path(path).name.rsplit("-", 2) for path in read_pins()]
    return next(version for name, version, _ in packages if name == "python")


async def _solve(subdir: str) -> list[str]:
    """Return the lock file's lines for the newest Python of `SERIES` and its libraries."""
    system = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0")
        )
        for name, version in _OLDEST_SYSTEM.items()
    ]
    records = await rattler.solve(
        [conda.find_channel()],
        [f"python {SERIES}.* *_cp{SERIES.replace('.', '')}"],  # not the free-threaded build
        gateway=rattler.Gateway(client=conda.make_client()),
        platforms=[rattler.Subdir(subdir), rattler.Subdir("noarch")],
        virtual_packages=system,
    )
    lines = []
    for record in sorted(records, key=lambda record: record.file_name):
        if record.name.normalized in _LEFT_OUT:
            continue
        if record.subdir != subdir or record.sha256 is None:
            raise ClusterError(f"{record.file_name} is not for {subdir}, or has no SHA-256")
        lines.append(f"{record.sha256.hex()}  {subdir}/{record.file_name}\n")
    return lines


if __name__ == "__main__":
    solved = [line for subdir in SUBDIRS.values() for line in asyncio.run(_solve(subdir))]
    FILE.write_text(_HEADER + "".join(solved))
