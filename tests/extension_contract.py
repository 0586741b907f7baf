"""Reads which modules are extensions from their import contract in pyproject.toml."""

import tomllib

from deploy.state import PROJECT

_SETTINGS = tomllib.loads((PROJECT / "pyproject.toml").read_text())
(CONTRACT,) = (
    each
    for each in _SETTINGS["tool"]["importlinter"]["contracts"]
    if each.get("id") == "extensions"
)
COMMANDS = ("deploy.cli", "loadtest.cli")
EXTENSIONS = tuple(each for each in CONTRACT["protected_modules"] if each not in COMMANDS)
