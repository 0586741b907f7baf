"""Finds or installs the third-party programs that docs/api.md uses."""

import shutil
import subprocess
from pathlib import Path

from deploy.local.tools import apt
from deploy.local.tools.tool import TOOLS, Tool, version_of


def haproxy():
    """The command that runs HAProxy: the installed one, or the distribution's package."""
    if installed := shutil.which("haproxy"):
        return [installed]
    if apt.release()[1] in ("bookworm", "jammy"):
        libraries = ("liblua5.3-0", "libopentracing-c-wrapper0", "libopentracing1")
    else:
        libraries = ("liblua5.4-0", "libopentracing-c-wrapper0t64", "libopentracing1")
    tool = Tool(
        packages=("haproxy", "libjemalloc2", *libraries),
        inside="usr/sbin/haproxy",
        check=lambda program: version_of(*_with_libraries(program), argument="-v"),
    )
    return _with_libraries(tool.find())


def _with_libraries(program):
    """Return a command that runs an unpacked program with its own shared libraries."""
    libraries = ":".join(map(str, program.parents[1].glob("lib/*-linux-gnu")))
    return ["env", f"LD_LIBRARY_PATH={libraries}", str(program)]


def grpcurl():
    """The path of grpcurl: the installed one, or conda-forge's. Debian 12 has no package."""
    return from_conda_forge("grpcurl", "grpcurl")


def nodejs():
    """The directory of node and npm: the installed ones (26 or later), or conda-forge's."""
    node = shutil.which("node")
    if node and Path(node).with_name("npm").exists():
        version = subprocess.check_output([node, "--version"], text=True)
        if int(version.removeprefix("v").partition(".")[0]) >= 26:
            return Path(node).parent
    return install_from_conda_forge("nodejs=26", "npm").parent


def from_conda_forge(package, name):
    """The path of the program `name`, installed from `package` unless it is on PATH."""
    return Path(shutil.which(name) or install_from_conda_forge(package, name))


def install_from_conda_forge(package, name):
    prefix = TOOLS / package.replace("=", "-")
    program = prefix / "bin" / name
    if not program.exists():
        assert shutil.which("micromamba"), f"this test needs {name} or micromamba on PATH"
        command = ["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", package]
        subprocess.run(command, check=True, timeout=600)
    return program
