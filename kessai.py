"""The client library (`from kessai import Client, AsyncClient`) and the command line (`main`).

Both load on first use, so that neither pays for the other's imports. See docs/client.md.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kessai_client.api import *  # noqa: F403
    from loadtest.cli.main import main as main
else:

    def __getattr__(name: str) -> object:
        if name == "main":
            return import_module("loadtest.cli.main").main
        if name == "__all__":
            return [*import_module("kessai_client.api").__all__, "main"]
        if name[:1].isupper() and hasattr(api := import_module("kessai_client.api"), name):
            return getattr(api, name)
        raise AttributeError(f"module 'kessai' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return [*globals(), *__getattr__("__all__")]


if __name__ == "__main__":
    from loadtest.cli.main import main

    main(prog_name="kessai")
