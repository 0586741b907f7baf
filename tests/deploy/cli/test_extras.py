import subprocess
import sys
from importlib.metadata import packages_distributions

import pytest

from deploy import packages
from deploy.cli import extras
from deploy.cli.errors import CannotRunError


@pytest.mark.parametrize("extra", extras.MODULES)
def test_missing_optional_dependency_error_gives_the_install_command(extra, monkeypatch):
    extras.require(extra)
    module = extras.MODULES[extra][-1]
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(CannotRunError, match=rf"needs {module}: run .* pip install .*{module}"):
        extras.require(extra)


IMPORT_COMMANDS = """
import importlib, pkgutil, sys
sys.modules.update(dict.fromkeys(sys.argv[1:]))
for name in ("deploy.cli", "loadtest.cli"):
    for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
        print(importlib.import_module(module.name).__name__)
"""


@pytest.mark.soak(ci=True)
def test_every_command_can_be_imported_before_any_extra_is_installed():
    """The tests run with every extra, but the first command in a fresh clone has none."""
    optional = packages.select(["all"]) - packages.select([])
    missing = [
        module
        for module, owners in packages_distributions().items()
        if {owner.lower().replace("_", "-") for owner in owners} <= optional
    ]
    assert "numpy" in missing
    command = [sys.executable, "-c", IMPORT_COMMANDS, *missing]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "loadtest.cli.drill.demo_compare" in done.stdout.split()
