"""The runtime: the Python that the Debian package and the container image carry.

It is conda-forge's build, which needs only glibc and finds its other libraries beside itself.
`runtime_lock` pins its packages, `conda` downloads them, and `find` trims and caches the result.
"""

import hashlib
import json
import shutil
import sys
import tempfile
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from coordinator.runtime.installation import install_advice
from deploy.clusters import ClusterError
from deploy.clusters.subprocesses import run_or_raise
from deploy.download_policy import REFUSAL, is_offline
from deploy.local.tools import runtime_lock
from deploy.local.tools.tool import TOOLS, install_lock
from deploy.packages import add_extra

HOME: Final = Path("usr/lib/kessai/runtime")
"""Where the runtime is installed, relative to the root directory."""

PYTHON: Final = Path("bin", f"python{runtime_lock.SERIES}")
"""The interpreter, relative to the runtime."""

_DOWNLOADER: Final = Path(__file__).with_name("conda.py")
_UNUSED: Final = (
    # conda's records, which also name the folder of this build.
    *("CACHEDIR.TAG", "conda-meta", "etc", "lib/python*/site-packages/*"),
    # What only a compiler, a terminal or a desktop needs.
    *("include", "lib/*.a", "lib/cmake", "lib/pkgconfig", "lib/python*/config-*"),
    *("lib/terminfo", "share/info", "share/man", "share/python_compiler_compat", "share/tabset"),
    *("share/terminfo", "ssl/misc", "lib/python*/ensurepip", "lib/python*/idlelib"),
    *("lib/python*/tkinter", "lib/python*/turtle*", "lib/python*/lib-dynload/_tkinter*"),
    *("lib/python*/test", "lib/python*/lib-dynload/_test*"),
    "lib/python*/**/__pycache__",  # compiled for conda-forge's own build folder
)
# compileall prints its errors to standard output, where `run_or_raise` does not look.
_COMPILER: Final = "import compileall, sys; sys.stdout = sys.stderr; exit(not compileall.main())"
_PROGRAMS: Final = ("openssl", "python3", PYTHON.name)
_HOST_FILES: Final = {
    # The host's administrator decides which CAs are trusted, and updates the time zones.
    "ssl/cert.pem": "/etc/ssl/certs/ca-certificates.crt",
    "ssl/certs": "/etc/ssl/certs",
    "share/zoneinfo": "/usr/share/zoneinfo",
}


def digest() -> str:
    """Return a short hash of all that determines the runtime's files. Raises `ClusterError`."""
    found = hashlib.sha256(json.dumps(runtime_lock.read_pins()).encode())
    for recipe in (Path(__file__), _DOWNLOADER):
        found.update(recipe.read_bytes())
    return found.hexdigest()[:12]


def find(report: Callable[[str], None], tools: Path = TOOLS) -> Path:
    """Return the cached runtime, and download it if there is none. Raises `ClusterError`."""
    folder = tools / f"runtime-{digest()}"
    if folder.exists():
        return folder
    name = f"Python {runtime_lock.read_python_version()}"
    if is_offline():
        raise ClusterError(f"cannot download {name}: {REFUSAL}")
    add_extra("runtime")
    if find_spec("rattler") is None:
        raise ClusterError(f"cannot download {name} without rattler: {install_advice('runtime')}")
    with install_lock(tools), tempfile.TemporaryDirectory(prefix=".", dir=tools) as work:
        if not folder.exists():  # another command may have held the lock
            report(f"downloading {name} from conda-forge")
            root = Path(work, "root")
            run_or_raise(
                [sys.executable, "-P", _DOWNLOADER, work, root / HOME, f"/{HOME}"],
                f"cannot download {name} from conda-forge",
                input=json.dumps(runtime_lock.read_pins()),
            )
            _trim(root / HOME)
            compile_bytecode(root / HOME, root)
            (root / HOME).rename(folder)
    return folder


def copy(runtime: Path, root: Path) -> None:
    """Copy a runtime to its place below `root`, which stands for the root directory."""
    shutil.copytree(runtime, root / HOME, symlinks=True)


def compile_bytecode(runtime: Path, root: Path) -> None:
    """Compile the modules below `root`, which stands for the root directory, for a runtime.

    Units and containers cannot write bytecode, so each start would compile every module again.
    Raises `ClusterError`.
    """
    options = ["-q", "--invalidation-mode=checked-hash", "-s", str(root), "-p", "/"]
    # -B: what the compiler itself imports would be saved with this machine's paths.
    command = [str(runtime / PYTHON), "-IB", "-c", _COMPILER, *options, str(root)]
    run_or_raise(command, f"cannot compile the modules with {runtime / PYTHON}")


def _trim(runtime: Path) -> None:
    """Delete what Kessai does not use, and link to the host's CAs and time zones."""
    unused = [path for path in runtime.glob("bin/*") if path.name not in _PROGRAMS]
    for pattern in (*_UNUSED, *_HOST_FILES):
        unused += runtime.glob(pattern)
    for path in unused:
        if path.is_dir(follow_symlinks=False):
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)  # its folder may have gone already
    for name, target in _HOST_FILES.items():
        (runtime / name).symlink_to(target)
