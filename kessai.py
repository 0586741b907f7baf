"""Kessai's public names. Each group loads on first use, and pays for no other's imports.

- `from kessai import System, Outcome` describes your own payment system (docs/own-system.md).
- `from kessai import Client, AsyncClient` pays through a Kessai cluster (docs/client.md).
- `main` is the command line.
"""

import os
import sys
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import TYPE_CHECKING, Final

_SERVER_PACKAGES: Final = ("coordinator", "deploy", "loadtest", "node")
_LIBRARIES: Final = ("kessai_client.system", "kessai_client")
_CLIENT_MISSING: Final = (
    "Kessai's packages kessai_client and kessai_wire are missing. Uninstalling kessai-client "
    "removes them, because both distributions contain them. Run `pip uninstall kessai`, then "
    "install Kessai again from its source."
)


def _location(package: str) -> str | None:
    """Return the file that importing `package` would run; None if absent or an empty directory."""
    spec = find_spec(package)
    return os.path.realpath(spec.origin) if spec and spec.origin else None


def _load(module: str) -> ModuleType:
    """Import `module`, or raise `ModuleNotFoundError` if the client package is not installed."""
    if not _location("kessai_client"):
        raise ModuleNotFoundError(_CLIENT_MISSING, name="kessai_client")
    return import_module(module)


def _run_command() -> None:
    """Run the `kessai` command, even if an application's `node` or `deploy` is on the path."""
    if (system := sys.platform) != "linux":
        name = {"darwin": "macOS", "win32": "Windows"}.get(system, system)
        remedy = "run it in a Linux container or VM, or under WSL on Windows"
        print(f"Error: Kessai needs Linux, not {name}: {remedy}.", file=sys.stderr)
        sys.exit(2)
    if not _location("kessai_client"):
        print(f"Error: {_CLIENT_MISSING}", file=sys.stderr)
        sys.exit(2)
    home = os.path.dirname(os.path.realpath(__file__))
    ours = {name: os.path.join(home, name, "__init__.py") for name in _SERVER_PACKAGES}
    if any(_location(name) != os.path.realpath(path) for name, path in ours.items()):
        sys.path.insert(0, home)
        # Nodes and other child processes inherit this variable.
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (home, os.getenv("PYTHONPATH"))))
    # The availability model's matrices are small, and idle OpenBLAS threads spin on a busy machine.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        import_module("loadtest.cli.main").main(prog_name="kessai")
    finally:
        import_module("deploy.ownership").hand_back()


if TYPE_CHECKING:
    from kessai_client import *  # noqa: F403
    from kessai_client.system import *  # noqa: F403
    from loadtest.cli.main import main as main
else:

    def __getattr__(name: str) -> object:
        """Import `main` or a public name of a library on first use."""
        if name == "main":
            return _load("loadtest.cli.main").main
        if name == "__all__":
            return [*(public for module in _LIBRARIES for public in _load(module).__all__), "main"]
        if name[:1].isupper() or name.startswith("new_"):
            for library in map(_load, _LIBRARIES):
                if name in library.__all__:
                    return getattr(library, name)
        raise AttributeError(f"module 'kessai' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return [*globals(), *__getattr__("__all__")]


if __name__ == "__main__":
    _run_command()
