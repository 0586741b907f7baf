"""Where backup objects are stored: a directory or an S3 bucket."""

from __future__ import annotations

import os
import re
import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final, Protocol

from deploy.backup import BackupError
from node.storage.recovery import sync_folder

if TYPE_CHECKING:
    from obstore.store import S3Config

_S3_URL: Final = re.compile(r"s3://([\w.-]+)((?:/[^/]+)*)/*", re.ASCII | re.IGNORECASE)
_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_URL: Final = r"https?://(?:[\w.-]+|\[[\da-f:]+\])(?::(?P<port>\d{1,5}))?(?:/[\w./-]*)?"
_SETTINGS: Final = (
    (_ENDPOINTS, _URL, "https://HOST[:PORT]"),
    (("AWS_REGION", "AWS_DEFAULT_REGION"), r"[\w-]+", "a region, such as ap-northeast-1"),
    (("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"), r"[ -~]*", "one line of ASCII"),
)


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
    if not url.strip() or "\0" in url or re.match(r"\s*\w+:/", url):
        raise BackupError(f"expected a directory or s3://BUCKET/PREFIX, not {url!r}")
    return DirectoryTarget(Path(os.path.abspath(os.path.expanduser(url))))


class DirectoryTarget:
    """A local or mounted directory. Its parent is never created: it may be an absent mount."""

    def __init__(self, root: Path) -> None:
        self.url = str(root)
        self._root = root

    def put(self, name: str, content: bytes) -> None:
        path = self._root / name
        part = path.with_name(f".{secrets.token_hex(8)}.part")
        with self._errors("write", name):
            for folder in (self._root / each for each in reversed(Path(name).parents)):
                if not folder.is_dir():
                    folder.mkdir(exist_ok=True)
                    sync_folder(folder.parent)
            try:
                with part.open("wb") as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                part.replace(path)
            finally:
                part.unlink(missing_ok=True)
            sync_folder(path.parent)

    def get(self, name: str) -> bytes | None:
        with self._errors("read", name), suppress(FileNotFoundError):
            return (self._root / name).read_bytes()
        return None

    def children(self, folder: str) -> list[str]:
        with self._errors("list", folder), suppress(FileNotFoundError):
            return sorted(each for each in os.listdir(self._root / folder) if each[0] != ".")
        return []

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            with self._errors("delete", name):
                (self._root / name).unlink(missing_ok=True)

    def delete_folder(self, folder: str) -> None:
        with self._errors("delete", folder), suppress(FileNotFoundError):
            shutil.rmtree(self._root / folder)

    @contextmanager
    def _errors(self, verb: str, name: str) -> Iterator[None]:
        try:
            yield
        except OSError as problem:
            raise BackupError(f"cannot {verb} {self.url}/{name}: {problem.strerror}") from problem


class S3Target:
    """A prefix in an S3-compatible bucket, configured by the `AWS_*` environment variables."""

    def __init__(self, bucket: str, prefix: str, instance_credentials: bool) -> None:
        from obstore.store import S3Store

        self.url = f"s3://{bucket}/{prefix}".rstrip("/")
        config = {} if instance_credentials else self._static_credentials()
        _check_settings()
        is_http = any(os.environ.get(name, "").startswith("http:") for name in _ENDPOINTS)
        with self._errors("open", ""):
            self._store = S3Store(
                bucket,
                prefix=prefix or None,
                config=config,
                client_options={"allow_http": is_http, "timeout": "60s"},
                retry_config={"max_retries": 3, "retry_timeout": timedelta(seconds=30)},
            )

    def put(self, name: str, content: bytes) -> None:
        with self._errors("write", name):
            self._store.put(name, content, use_multipart=False)

    def get(self, name: str) -> bytes | None:
        with self._errors("read", name), suppress(FileNotFoundError):
            return bytes(self._store.get(name).bytes())
        return None

    def children(self, folder: str) -> list[str]:
        with self._errors("list", folder):
            found = self._store.list_with_delimiter(folder)
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        return sorted(path.rpartition("/")[2] for path in paths if path != folder)

    def delete(self, names: Sequence[str]) -> None:
        if names:
            with self._errors("delete", names[0]):
                self._store.delete(list(names))

    def delete_folder(self, folder: str) -> None:
        with self._errors("list", folder):
            names = [each["path"] for page in self._store.list(folder) for each in page]
        self.delete(names)

    def _static_credentials(self) -> S3Config:
        """Without keys, obstore would query the instance metadata service."""
        key, secret = (
            os.environ.get(name, "").strip()
            for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
        )
        if not (key and secret):
            raise BackupError(
                f"no credentials for {self.url}: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "
                "or pass --instance-credentials to use this host's IAM role"
            )
        return {"access_key_id": key, "secret_access_key": secret}

    @contextmanager
    def _errors(self, verb: str, name: str) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, OSError, ValueError) as problem:
            reason = " ".join(str(problem).partition("Debug source:")[0].split())
            raise BackupError(f"cannot {verb} {self.url}/{name}: {reason}") from problem


def _check_settings() -> None:
    """obstore panics on a value that does not fit into a URL or a header."""
    for names, pattern, expected in _SETTINGS:
        for name in os.environ.keys() & names:
            found = re.fullmatch(pattern, os.environ[name], re.ASCII)
            if found is None or int(found.groupdict().get("port") or 0) > 65535:
                raise BackupError(f"{name}: expected {expected}")
