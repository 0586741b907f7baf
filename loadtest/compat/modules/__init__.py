"""Makes earlier releases' module names importable, without files in the current packages."""

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING, Final, cast

from coordinator.runtime.installation import doc_path

if TYPE_CHECKING:
    from importlib.abc import Loader  # slow to import

ALIASES: Final = {
    "loadtest.before_after": "loadtest.compare.runner",
    "loadtest.checkers.evidence": "loadtest.evidence.ledger",
    "loadtest.checkers.finding": f"{__name__}.checkers",
    "loadtest.checkers.panel": f"{__name__}.checkers",
    "loadtest.client.directory": "deploy.clusters.directory",
    "loadtest.client.exchange": f"{__name__}.client",
    "loadtest.client.receipt": "deploy.cli.receipt",
    "loadtest.client.recorded": f"{__name__}.client",
    "loadtest.client.routing": f"{__name__}.routing",
    "loadtest.client.transport": f"{__name__}.client",
    "loadtest.client.wire": f"{__name__}.client",
    "loadtest.command_line": "loadtest.cli.main",
    "loadtest.drills.collect": "loadtest.runs.collect",
    "loadtest.drills.database_evidence": "loadtest.runs.database_evidence",
    "loadtest.drills.exports": "loadtest.runs.exports",
    "loadtest.drills.watch": "loadtest.runs.watch",
}
REPLACED: Final = {
    "loadtest.compass": "loadtest.client.routing",
    "loadtest.drill": "loadtest.drills",
    "loadtest.faults": "loadtest.drills.faults",
    "loadtest.history": "loadtest.client.history",
    "loadtest.history_file": "loadtest.client.history_file",
    "loadtest.locustfile": "loadtest.load.locustfile",
    "loadtest.measure": "loadtest.evidence.metrics",
    "loadtest.request": "loadtest.client.request",
    "loadtest.wire": "loadtest.client.wire",
}
"""Internal modules whose interface changed when they moved."""


class OldModuleFinder:
    """An import hook for the module names of earlier releases.

    Goes last in `sys.meta_path`, so it only sees imports that would otherwise fail.
    """

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Claim an aliased module name. Raises `ImportError` for a removed module."""
        if name in REPLACED:
            raise ImportError(
                f"{name} was removed: use {REPLACED[name]} (see {doc_path('upgrading.md')})"
            )
        return ModuleSpec(name, cast("Loader", self)) if name in ALIASES else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create the module that `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Register the current module under its old name."""
        sys.modules[module.__name__] = importlib.import_module(ALIASES[module.__name__])


def evidence_attribute(name: str) -> object:
    """Look up a name that `loadtest.evidence` exported when it was a single module.

    This is the package's `__getattr__`.
    """
    # `from loadtest.evidence import bundle` also arrives here, and must not import the adapter.
    functions = ("altered", "digest", "read", "read_ledger", "seal", "to_ledger")
    if name[:1].isupper() or name in functions:
        return getattr(importlib.import_module(f"{__name__}.evidence"), name)
    raise AttributeError(f"module 'loadtest.evidence' has no attribute {name!r}")
