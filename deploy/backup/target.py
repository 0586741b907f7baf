"""Where backup objects are stored: a directory or an S3 bucket."""

import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

from coordinator.runtime.atomic_files import (
    sync_folder_if_possible,
    write_atomically,
)
from deploy.backup import BackupError
from deploy.backup.s3 import S3Target

_S3_URL: Final = re.compile(r"s3://([\w.-]+)((?:/[^/]+)*)/*", re.ASCII | re.IGNORECASE)


class Target(Protocol):
    """Named objects under `url`. Methods raise `BackupError`, and may run in several threads."""

    url: str

    def put(self, name: str, content: bytes) -> None:
        """Creates or replaces an object, atomically and durably."""

    def get(self, name: str) -> bytes | None:
        """An object's content, or None if it does not exist."""

    def children(self, folder: str) -> list[str]:
        """The sorted names of the objects and folders directly in `folder`."""

    def delete(self, names: Sequence[str]) -> None:
        """Deletes those of the objects that exist."""

    def delete_folder(self, folder: str) -> None:
        """Deletes everything in `folder`, in any order."""


def open_target(url: str, *, instance_credentials: bool = False) -> Target:
    """The target at `s3://BUCKET/PREFIX` or a path. Does no I/O. Raises `BackupError`."""
    if found := _S3_URL.fullmatch(url):
        return S3Target(found[1], found[2].strip("/"), instance_credentials)
    return DirectoryTarget(Path(target_url(url)))


def target_url(url: str) -> str:
    """Return the `url` that a target has, without needing its credentials. Raises `BackupError`."""
    if found := _S3_URL.fullmatch(url):
        return f"s3://{found[1]}{found[2]}"
    if not url.strip() or "\0" in url or re.match(r"\s*\w+:/", url):
        raise BackupError(f"expected a directory or s3://BUCKET/PREFIX, not {url!r}")
    return os.path.abspath(os.path.expanduser(url))


class DirectoryTarget:
    """A local or mounted directory. Its parent is never created: it may be an absent mount."""

    def __init__(self, root: Path) -> None:
        self.url = str(root)
        self._root = root

    def put(self, name: str, content: bytes) -> None:
        """Writes a file atomically and durably."""
        with self._translating_errors("write", name):
            for folder in (self._root / each for each in reversed(Path(name).parents)):
                if not folder.is_dir():
                    folder.mkdir(exist_ok=True)
                    sync_folder_if_possible(folder.parent)
            write_atomically(self._root / name, content)

    def get(self, name: str) -> bytes | None:
        """A file's content; None if it does not exist."""
        with self._translating_errors("read", name), suppress(FileNotFoundError):
            return (self._root / name).read_bytes()
        return None

    def children(self, folder: str) -> list[str]:
        """The sorted names in `folder`, without hidden files."""
        with self._translating_errors("list", folder), suppress(FileNotFoundError):
            return sorted(each for each in os.listdir(self._root / folder) if each[0] != ".")
        return []

    def delete(self, names: Sequence[str]) -> None:
        """Deletes the named files from the backup directory, ignoring missing ones."""
        for name in names:
            with self._translating_errors("delete", name):
                (self._root / name).unlink(missing_ok=True)

    def delete_folder(self, folder: str) -> None:
        """Deletes a folder of the backup directory with its contents, if it exists."""
        with self._translating_errors("delete", folder), suppress(FileNotFoundError):
            shutil.rmtree(self._root / folder)

    @contextmanager
    def _translating_errors(self, verb: str, name: str) -> Iterator[None]:
        """Converts an `OSError` within the block to `BackupError`."""
        try:
            yield
        except OSError as problem:
            raise BackupError(f"cannot {verb} {self.url}/{name}: {problem.strerror}") from problem
