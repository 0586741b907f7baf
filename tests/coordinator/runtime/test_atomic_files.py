"""Atomic file replacement: its order of syncs, its mode, and what a failure leaves behind."""

import errno
import os
import stat

import pytest

from coordinator.runtime import atomic_files
from coordinator.runtime.atomic_files import PRIVATE, open_atomically, write_atomically


@pytest.fixture
def path(tmp_path):
    """An existing file that everyone can read."""
    file = tmp_path / "file"
    file.write_bytes(b"old")
    file.chmod(0o666)
    return file


@pytest.fixture
def umask():
    """Sets the process's umask until the test ends."""
    before = os.umask(0)
    yield os.umask
    os.umask(before)


def mode_of(file):
    return stat.S_IMODE(os.stat(file).st_mode)


def failing(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


def test_content_is_synced_before_the_rename_and_the_directory_after_it(path, monkeypatch):
    syncs = []

    def record(descriptor):
        synced = os.fstat(descriptor)
        is_folder = os.path.samestat(synced, path.parent.stat())
        syncs.append(("folder" if is_folder else synced.st_size, path.read_bytes()))

    monkeypatch.setattr(os, "fsync", record)
    write_atomically(path, b"newer")
    assert syncs == [(5, b"old"), ("folder", b"newer")]
    assert list(path.parent.iterdir()) == [path]


def test_private_file_never_has_a_wider_mode(path, umask, monkeypatch):
    umask(0)
    modes_at_creation, real_open = [], os.open

    def record(name, flags, *arguments):
        descriptor = real_open(name, flags, *arguments)
        if flags & os.O_CREAT:
            modes_at_creation.append(mode_of(descriptor))
        return descriptor

    monkeypatch.setattr(os, "open", record)
    write_atomically(path, b"key", PRIVATE)
    assert modes_at_creation == [0o600]
    assert mode_of(path) == 0o600


@pytest.mark.parametrize(("mask", "expected"), [(0o022, 0o644), (0o077, 0o600)])
def test_default_mode_follows_the_umask(path, umask, mask, expected):
    umask(mask)
    write_atomically(path, b"new")
    assert mode_of(path) == expected


def test_interrupted_write_leaves_only_the_old_file(path):
    def write_half():
        with open_atomically(path) as file:
            file.write(b"half")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        write_half()
    assert {each: each.read_bytes() for each in path.parent.iterdir()} == {path: b"old"}


def test_failed_sync_leaves_only_the_old_file(path, monkeypatch):
    monkeypatch.setattr(os, "fsync", failing(errno.ENOSPC))
    with pytest.raises(OSError, match="No space left"):
        write_atomically(path, b"new")
    assert {each: each.read_bytes() for each in path.parent.iterdir()} == {path: b"old"}


def test_error_names_the_target_instead_of_the_temporary_file(tmp_path):
    (tmp_path / "folder").mkdir()
    for name, error in (("missing/file", FileNotFoundError), ("folder", IsADirectoryError)):
        with pytest.raises(error) as raised:
            write_atomically(tmp_path / name, b"new")
        assert raised.value.filename == str(tmp_path / name)
    assert os.listdir(tmp_path) == ["folder"]


def test_concurrent_writers_do_not_mix_their_content(path):
    with open_atomically(path) as slower:
        slower.write(b"slow")
        write_atomically(path, b"quick and long")
        assert path.read_bytes() == b"quick and long"
    assert path.read_bytes() == b"slow"


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EACCES])
def test_directory_that_cannot_be_synced_is_tolerated(path, monkeypatch, code):
    monkeypatch.setattr(atomic_files, "sync_folder", failing(code))
    write_atomically(path, b"new")
    assert path.read_bytes() == b"new"


def test_failed_directory_sync_is_an_error(path, monkeypatch):
    monkeypatch.setattr(atomic_files, "sync_folder", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output error"):
        write_atomically(path, b"new")
