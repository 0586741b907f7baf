"""The import contract that keeps the extensions out of the core (docs/code-map.md)."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from deploy.state import PROJECT
from tests.extension_contract import COMMANDS, CONTRACT, EXTENSIONS

PACKAGES = ("proto/kessai_wire", "proto/kessai_client", "node", "coordinator", "deploy", "loadtest")


@pytest.fixture(scope="module")
def source_copy(tmp_path_factory):
    folder = tmp_path_factory.mktemp("source")
    ignore = shutil.ignore_patterns("__pycache__")
    for package in PACKAGES:
        shutil.copytree(PROJECT / package, folder / Path(package).name, ignore=ignore)
    shutil.copy(PROJECT / "pyproject.toml", folder)
    return folder


def lint_with_import(folder, package, imported):
    """Check the contract while a new module of `package` imports `imported`."""
    planted = folder / package / "planted.py"
    planted.write_text(f"import {imported}\n")
    linter = Path(sys.executable).with_name("lint-imports")
    try:
        return subprocess.run(
            [linter, "--no-cache", "--contract", CONTRACT["id"]],
            cwd=folder,
            env=os.environ | {"PYTHONPATH": str(folder), "COLUMNS": "200"},
            capture_output=True,
            text=True,
        )
    finally:
        planted.unlink()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("imported", ["deploy.backup", "deploy.hosts.ssh"])
def test_contract_breaks_if_the_core_imports_an_extension(source_copy, imported):
    done = lint_with_import(source_copy, "loadtest/drills", imported)
    assert done.returncode == 1, done.stdout + done.stderr
    assert f"loadtest.drills.planted -> {imported}" in done.stdout


@pytest.mark.soak(ci=True)
def test_contract_breaks_if_the_core_reaches_an_extension_through_a_command(source_copy):
    done = lint_with_import(source_copy, "loadtest/drills", "deploy.cli.backup")
    assert done.returncode == 1, done.stdout + done.stderr
    assert "loadtest.drills.planted -> deploy.cli.backup" in done.stdout


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("package", "imported"),
    [
        ("loadtest/drills", "deploy.topology"),
        ("loadtest/cli", "deploy.backup"),
        ("loadtest/review", "deploy.backup"),
        ("loadtest/review", "deploy.cli.receipt"),
    ],
    ids=[
        "core imports core",
        "command imports extension",
        "extension imports extension",
        "extension imports command",
    ],
)
def test_contract_holds_for_an_ordinary_import(source_copy, package, imported):
    done = lint_with_import(source_copy, package, imported)
    assert done.returncode == 0, done.stdout + done.stderr


def test_contract_allows_only_the_commands_and_the_extensions_as_importers():
    assert set(CONTRACT["allowed_importers"]) == {*COMMANDS, *EXTENSIONS}
