"""How Kessai is packaged: its wheel, its locked requirements, and where it writes."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from deploy.state import state_folder

PROJECT = Path(__file__).resolve().parents[1]
LEFT_OUT = (".git", ".venv", ".kessai", ".*cache", "__pycache__", "dist", "tests", "*.png")


@pytest.mark.soak(ci=True)
def test_wheel_has_no_clashing_package_name_and_works_outside_the_checkout(tmp_path: Path) -> None:
    copy, site, home = tmp_path / "copy", tmp_path / "site", tmp_path / "home"
    shutil.copytree(PROJECT, copy, ignore=shutil.ignore_patterns(*LEFT_OUT))
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]
    subprocess.run(build, cwd=copy, check=True, capture_output=True, timeout=300)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as packed:
        packed.extractall(site)
    names = {path.name for path in site.iterdir() if path.suffix != ".dist-info"}
    # `proto` would overwrite the package of proto-plus, which Google's client libraries need.
    assert names == {
        "kessai.py",
        "kessai-docs",
        "kessai-stubs",
        "kessai_client",
        "kessai_wire",
        "node",
        "coordinator",
        "deploy",
        "loadtest",
    }
    for name in ("settlement", "control"):
        assert "option go_package" in (site / "kessai_wire" / f"{name}.proto").read_text()
    assert (site / "loadtest" / "review" / "published.json").exists()

    script = (
        "import deploy.state, kessai, kessai_wire.settlement_pb2\n"
        "from deploy.web.server import RUNBOOKS\n"
        "print(deploy.state.__file__, deploy.state.STATE, (RUNBOOKS / 'node-lost.md').exists())\n"
        "kessai.main(['down'])"
    )
    environment = {**os.environ, "PYTHONPATH": str(site), "XDG_STATE_HOME": str(home)}
    ran = subprocess.run(
        [sys.executable, "-c", script],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=True,
        timeout=120,
    )
    assert ran.stdout == f"{site}/deploy/state.py {home}/kessai True\nno cluster is up\n"


# --- deploy/requirements.lock ---------------------------------------------------------------------


def test_every_declared_dependency_is_pinned_in_the_lock_file() -> None:
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text())
    lock = (PROJECT / "deploy" / "requirements.lock").read_text()
    locked = dict(re.findall(r"^([a-z0-9-]+)==(\S+)", lock, re.MULTILINE))

    def name(requirement: str) -> str:
        return re.split(r"[^A-Za-z0-9._-]", requirement)[0].lower().replace("_", "-")

    needed = project["project"]["dependencies"]
    needed += project["project"]["optional-dependencies"]["dev"]
    assert {name(each) for each in needed} <= locked.keys()
    for requirement in project["build-system"]["requires"]:
        package, _, version = requirement.partition("==")
        assert locked[name(package)] == version


# --- what it writes is in the checkout, or in the folder of the user ------------------------------


def test_state_folder_is_per_user_when_installed_and_local_in_a_checkout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/someone")
    assert state_folder(tmp_path, {"XDG_STATE_HOME": "/state"}) == Path("/state/kessai")
    usual = Path("/home/someone/.local/state/kessai")
    assert state_folder(tmp_path, {}) == usual
    assert state_folder(tmp_path, {"XDG_STATE_HOME": "not/absolute"}) == usual
    (tmp_path / "pyproject.toml").touch()
    assert state_folder(tmp_path, {"XDG_STATE_HOME": "/elsewhere"}) == tmp_path / ".kessai"
