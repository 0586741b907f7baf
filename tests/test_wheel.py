"""How Kessai is packaged: its locked requirements, and where it writes."""

import errno
import re
import sys
import tomllib
from pathlib import Path

import pytest

import kessai
from deploy.state import describe_error, state_folder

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
    # In site-packages, that file is a stray one of another wheel.
    (tmp_path / "kessai_client").mkdir()
    assert state_folder(tmp_path, {}) == usual


@pytest.mark.parametrize(
    ("number", "path", "has_remedy"),
    [
        (errno.EACCES, "/.local", True),
        (errno.EROFS, "/.local/state/kessai/load", True),
        (errno.EACCES, "/etc/drill.toml", False),
        (errno.ENOENT, "/.local/state/kessai/load", False),
    ],
)
def test_unwritable_state_directory_names_its_variable(monkeypatch, number, path, has_remedy):
    monkeypatch.setattr("deploy.state.IS_CHECKOUT", False)
    monkeypatch.setattr("deploy.state.STATE", Path("/.local/state/kessai"))
    assert ("XDG_STATE_HOME" in describe_error(OSError(number, "no", path))) == has_remedy


@pytest.mark.parametrize(("platform", "name"), [("darwin", "macOS"), ("win32", "Windows")])
def test_command_refuses_another_operating_system(monkeypatch, capsys, platform, name):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        with pytest.raises(SystemExit, match=r"^2$"):
            kessai._run_command()
    message = capsys.readouterr().err
    assert all(word in message for word in (name, "container", "WSL"))
