"""A backup target in an S3-compatible bucket. docs/backup.md lists the requests that it sends."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

lazy from obstore.exceptions import BaseError
lazy from obstore.store import S3Store

from deploy.backup import BackupError, ObjectCold

if TYPE_CHECKING:  # obstore defines these only in its type stubs
    from obstore.store import ClientConfig, S3Config

_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_URL: Final = r"https?://(?:[\w.-]+|\[[\da-f:]+\])(?::(?P<port>\d{1,5}))?(?:/[\w./-]*)?"
_SETTINGS: Final = (
    (_ENDPOINTS, _URL, "https://HOST[:PORT]"),
    (("AWS_REGION", "AWS_DEFAULT_REGION"), r"[\w-]+", "a region, such as ap-northeast-1"),
    (("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"), r"[ -~]*", "one line of ASCII"),
)
_UNSUPPORTED: Final = re.compile(r"status code: (?:400|403|405|501)\b")
"""How servers refuse a request or a header that they do not implement."""
_COLD_ERROR_CODE: Final = "<Code>InvalidObjectState</Code>"
_TLS_CAUSES: Final = {
    "UnknownIssuer|BadSignature|CaUsedAsEndEntity": (
        "the server's certificate is not trusted: set AWS_CA_BUNDLE to the PEM file of its CA"
    ),
    "Expired": "the server's certificate has expired, or this host's clock is wrong",
    "NotValidYet": "the server's certificate is not valid yet, or this host's clock is wrong",
    "NotValidForName": "the server's certificate is not valid for the endpoint's host name",
}


class S3Target:
    """A prefix in an S3-compatible bucket, configured by the `AWS_*` environment variables.

    Upload checksums and multi-object deletes are optional in S3-compatible servers. Each is used
    until the server refuses it and accepts the plain request instead.
    """

    def __init__(self, bucket: str, prefix: str, instance_credentials: bool) -> None:
        self.url = f"s3://{bucket}/{prefix}".rstrip("/")
        credentials = {} if instance_credentials else self._static_credentials()
        _check_settings()
        options = _client_options()

        def open_store(config: S3Config) -> S3Store:
            """Creates an S3 client for the backup bucket, with extra client settings."""
            with self._translating_errors("open", ""):
                return S3Store(
                    bucket,
                    prefix=prefix or None,
                    config=credentials | config,
                    client_options=options,
                    retry_config={"max_retries": 3, "retry_timeout": timedelta(seconds=30)},
                )

        self._plain = open_store({"disable_bulk_delete": True})
        self._store = open_store({"checksum_algorithm": "SHA256"})  # Object Lock requires one
        self._has_checksums = self._has_bulk_delete = True

    def put(self, name: str, content: bytes) -> None:
        """Uploads an object, without a checksum if the server does not support one."""
        if self._has_checksums:
            try:
                with self._translating_errors("write", name):
                    self._store.put(name, content, use_multipart=False)
            except BackupError as problem:
                if not _UNSUPPORTED.search(str(problem)):
                    raise
                try:
                    self._put_without_checksum(name, content)
                except BackupError:
                    raise problem from None  # the checksum was not the cause
                self._has_checksums = False
            return
        try:
            self._put_without_checksum(name, content)
        except BackupError:
            self._has_checksums = True  # the bucket may have begun to require them
            raise

    def get(self, name: str) -> bytes | None:
        """Downloads an object; None if it does not exist."""
        with self._translating_errors("read", name), suppress(FileNotFoundError):
            return bytes(self._store.get(name).bytes())
        return None

    def children(self, folder: str) -> list[str]:
        """The sorted names of the objects and folders directly in `folder`."""
        with self._translating_errors("list", folder):
            found = self._store.list_with_delimiter(folder)
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        return sorted(path.rpartition("/")[2] for path in paths if path != folder)

    def delete(self, names: Sequence[str]) -> None:
        """Deletes objects in bulk, or one by one if the server lacks bulk deletion."""
        is_bulk = self._has_bulk_delete and len(names) > 1
        if is_bulk:
            with suppress(BackupError), self._translating_errors("delete", names[0]):
                self._store.delete(list(names))
                return
        for name in names:
            with self._translating_errors("delete", name), suppress(FileNotFoundError):
                self._plain.delete(name)
        if is_bulk:
            self._has_bulk_delete = False

    def delete_folder(self, folder: str) -> None:
        """Deletes every S3 object below a folder of the backup."""
        with self._translating_errors("list", folder):
            names = [each["path"] for page in self._store.list(folder) for each in page]
        self.delete(names)

    def _put_without_checksum(self, name: str, content: bytes) -> None:
        """Uploads a backup object to S3 without a checksum, for servers that lack support."""
        with self._translating_errors("write", name):
            self._plain.put(name, content, use_multipart=False)

    def _static_credentials(self) -> S3Config:
        """The S3 access keys from the environment.

        Without keys, obstore would query the instance metadata service.
        """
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
    def _translating_errors(self, verb: str, name: str) -> Iterator[None]:
        """Converts S3 errors within the block to `BackupError`."""
        try:
            yield
        except (BaseError, OSError, ValueError) as problem:
            if _COLD_ERROR_CODE in str(problem):
                raise ObjectCold(
                    f"cannot {verb} {self.url}/{name}: its storage class is a cold one, such as "
                    "Glacier. Restore the object in the bucket first"
                ) from problem
            reason = describe_error(str(problem))
            raise BackupError(f"cannot {verb} {self.url}/{name}: {reason}") from problem


def describe_error(message: str) -> str:
    """Shortens an obstore error to one line that includes the root cause.

    For a transport error, the cause is only in the dump of Rust values after the summary.
    """
    summary, _, dump = (" ".join(each.split()) for each in message.partition("Debug source:"))
    if "HttpError" not in dump:
        return summary
    innermost = dump.rpartition("source:")[2]
    for pattern, cause in _TLS_CAUSES.items():
        if re.search(rf"InvalidCertificate\(.*(?:{pattern})", innermost):
            return f"{cause} ({summary})"
    texts = re.findall(r'"([^"]+)"', innermost)
    names = re.findall(r"\b[A-Z][a-z]\w+", innermost)
    return f"{': '.join(texts or names[-2:]) or 'no response'} ({summary})"


def _client_options() -> ClientConfig:
    """The S3 client's HTTP options, including the CAs in AWS_CA_BUNDLE."""
    is_http = any(os.environ.get(name, "").startswith("http:") for name in _ENDPOINTS)
    options: ClientConfig = {"allow_http": is_http, "timeout": "60s"}
    if bundle := os.environ.get("AWS_CA_BUNDLE"):
        try:
            certificates = Path(bundle).expanduser().read_bytes()
        except OSError as problem:
            raise BackupError(f"AWS_CA_BUNDLE: cannot read {bundle}: {problem.strerror}") from None
        if b"-----BEGIN CERTIFICATE-----" not in certificates:
            raise BackupError(f"AWS_CA_BUNDLE: {bundle} has no certificate in PEM format")
        options["root_certificate"] = certificates
    return options


def _check_settings() -> None:
    """Rejects malformed S3 settings.

    obstore panics on a value that does not fit into a URL or a header.
    """
    for names, pattern, expected in _SETTINGS:
        for name in os.environ.keys() & names:
            found = re.fullmatch(pattern, os.environ[name], re.ASCII)
            if found is None or int(found.groupdict().get("port") or 0) > 65535:
                raise BackupError(f"{name}: expected {expected}")
