"""Who owns the files after a command under sudo. Owners are simulated, so it needs no root."""

import errno
import os
from collections import defaultdict

import pytest

from deploy.ownership import hand_back, permission_advice, protect_state, take_over

USER = 1000
RETURNED = (
    *(".kessai/evidence/one/verdict.json", ".kessai/runs/drill/lock", ".kessai/tools/etcd"),
    *(".venv/bin/pip", "node/api/__pycache__/a.pyc", "proto/kessai_wire/a_pb2.py"),
)
KEPT = (
    *(".kessai/clusters/renewed/lock", ".kessai/docker/data/layer"),
    *(".kessai/runs/demo/run/a1.json", "keys/root.pem"),
)


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A checkout of `USER` in which root has written every file, seen from under sudo."""
    for name in (*RETURNED, *KEPT):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    owners = defaultdict(int)
    real_stat = os.stat

    def stat(path, **options):
        found = real_stat(path, **options)
        return os.stat_result((*found[:4], owners[found.st_ino], *found[5:]))

    def chown(path, user, group, **options):
        owners[real_stat(path, **options).st_ino] = user

    monkeypatch.setattr(os, "stat", stat)
    monkeypatch.setattr(os, "chown", chown)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("SUDO_UID", str(USER))
    monkeypatch.setenv("SUDO_GID", str(USER))
    os.chown(tmp_path, USER, USER)
    return tmp_path


def owned(checkout):
    return {name for name in (*RETURNED, *KEPT) if (checkout / name).stat().st_uid == USER}


def test_state_and_generated_files_are_handed_back_but_not_what_links_lead_to(checkout):
    (checkout / ".kessai/soft").symlink_to(checkout / "keys")
    (checkout / ".kessai/hard").hardlink_to(checkout / KEPT[0])
    hand_back(checkout / ".kessai", checkout)
    assert owned(checkout) == set(RETURNED)
    assert (checkout / ".kessai/clusters").stat().st_uid == USER


@pytest.mark.parametrize("caller", ["", "1001"])
def test_nothing_changes_unless_the_owner_called_sudo(checkout, monkeypatch, caller):
    monkeypatch.setenv("SUDO_UID", caller)
    hand_back(checkout / ".kessai", checkout)
    assert owned(checkout) == set()


def test_root_takes_a_run_folder_over_again(checkout):
    hand_back(checkout / ".kessai", checkout)
    take_over(checkout / ".kessai/runs/drill")
    assert set(RETURNED) - owned(checkout) == {".kessai/runs/drill/lock"}


def test_advice_names_the_folder_only_if_it_is_roots_state(checkout, monkeypatch):
    hand_back(checkout / ".kessai", checkout)
    monkeypatch.setattr(os, "geteuid", lambda: USER)

    def advice(name):
        problem = RuntimeError()
        problem.__cause__ = PermissionError(errno.EACCES, "denied", str(checkout / name))
        return permission_advice(problem, checkout / ".kessai")

    assert f"chown -R {USER}:{os.getegid()} {checkout}/.kessai/clusters/renewed`" in advice(KEPT[0])
    assert advice(RETURNED[0]) == advice("keys/root.pem") == ""


def test_state_directory_is_created_private_and_an_open_one_is_closed(tmp_path):
    state = tmp_path / "home/state"
    protect_state(state)
    assert state.stat().st_mode & 0o777 == 0o700
    state.chmod(0o755)
    protect_state(state)
    assert state.stat().st_mode & 0o777 == 0o700


def test_roots_group_may_pass_through_a_state_directory_that_was_handed_back(checkout, monkeypatch):
    stat = os.stat

    def stat_with_roots_group(path, **options):
        found = stat(path, **options)
        return os.stat_result((*found[:5], 0, *found[6:]))

    monkeypatch.setattr(os, "stat", stat_with_roots_group)
    hand_back(checkout / ".kessai", checkout)
    assert (checkout / ".kessai").stat().st_mode & 0o777 == 0o710
