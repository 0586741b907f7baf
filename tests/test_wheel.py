"""How Kessai is packaged: its locked requirements, and where it writes."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest

from deploy.state import state_folder

PROJECT = Path(__file__).resolve().parents[1]
LEFT_OUT = (".git", ".venv", ".kessai", ".*cache", "__pycache__", "dist", "tests", "*.png")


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
