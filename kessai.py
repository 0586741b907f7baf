"""Kessai's public entry points. They load on first use, so that none pays for another's imports."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from loadtest.command_line import main as main
else:

    def __getattr__(name: str) -> object:
        if name == "main":
            return import_module("loadtest.command_line").main
        raise AttributeError(f"module 'kessai' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return [*globals(), "main"]


if __name__ == "__main__":
    from loadtest.command_line import main

    main(prog_name="kessai")
