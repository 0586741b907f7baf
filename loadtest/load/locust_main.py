"""Does what `python -m locust` does, but starts and exits sooner."""

from __future__ import annotations

import gc
from functools import cache
from importlib import import_module, metadata
from types import ModuleType


def _import_locust() -> ModuleType:
    """Import Locust, in which gevent would read every package's entry points for each patch."""
    read_entry_points = metadata.entry_points
    metadata.entry_points = read_entry_points().select
    try:
        return import_module("locust")
    finally:
        metadata.entry_points = read_entry_points


def _resume_collection(**_: object) -> None:
    """Collect garbage from now on, without ever scanning what was imported."""
    gc.freeze()
    gc.enable()


if __name__ == "__main__":
    gc.disable()
    locust = _import_locust()
    locust.events.init.add_listener(_resume_collection)
    # A worker would build Locust's whole parser again for each option that its master sends.
    locust.argument_parser.default_args_dict = cache(locust.argument_parser.default_args_dict)
    import_module("locust.main").main()
