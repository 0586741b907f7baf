"""Reads which modules are extensions from their import contract in pyproject.toml."""

import tomllib

from deploy.state import PROJECT

_SETTINGS = tomllib.loads((PROJECT / "pyproject.toml").read_text())
(CONTRACT,) = (
    each
    for each in _SETTINGS["tool"]["importlinter"]["contracts"]
    if each.get("id") == "extensions"
)
EXTENSIONS = tuple(CONTRACT["protected_modules"])
