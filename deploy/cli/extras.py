"""Checks that an optional dependency group of pyproject.toml is installed."""

from importlib.util import find_spec
from typing import Final

from coordinator.runtime.installation import install_advice
from deploy.cli.errors import CannotRunError
from deploy.packages import add_extra

MODULES: Final = {
    "acquirers": ("iso8583",),
    "backup": ("obstore", "pyrage"),
    "hosts": ("ansible", "rattler"),
    "merchants": ("aiosmtpd", "aiosmtplib", "httpx"),
    "postgres": ("psycopg",),
    "review": ("numpy",),
    "runtime": ("rattler",),
}


def missing_modules(extra: str) -> list[str]:
    """Return the modules of an extra that are not installed."""
    return [name for name in MODULES[extra] if find_spec(name) is None]


def require(extra: str) -> None:
    """Add an extra if it is missing, or else raise `CannotRunError` with the install command."""
    add_extra(extra)
    if missing := missing_modules(extra):
        raise CannotRunError(f"this command needs {' and '.join(missing)}: {install_advice(extra)}")
