"""Normalises and checks the `[external_etcd]` table of a topology file."""

import re
from pathlib import Path

import msgspec

from coordinator.etcd.external import ExternalEtcd
from deploy.inputs import files, schema
from deploy.inputs.values import InputError, clean, quote
from deploy.topology.values import Address


def normalise(given: ExternalEtcd, base: Path) -> ExternalEtcd:
    """Validate external etcd settings, making paths absolute and endpoints `host:port`.

    Relative paths start at `base`. Raises `InputError`.
    """
    if not given.endpoints:
        raise InputError("endpoints: expected at least one")
    for key, needed in (
        ("cert_file", "ca_file"),
        ("key_file", "cert_file"),
        ("username", "password_file"),
        ("password_file", "username"),
    ):
        if getattr(given, key) and not getattr(given, needed):
            raise InputError(f"{key} needs {needed}")
    if not re.fullmatch(r"[!-~]*", given.prefix):
        raise InputError(f"prefix: expected ASCII without spaces, not {quote(given.prefix)}")
    for key, path in given.files().items():
        if any(each < " " for each in path):
            raise InputError(f"{key}: expected a path, not {quote(path)}")
    endpoints = (_endpoint(each, tls=bool(given.ca_file)) for each in given.endpoints)
    return msgspec.structs.replace(
        given,
        endpoints=tuple(dict.fromkeys(endpoints)),
        prefix=given.prefix.rstrip("/"),
        **{key: str(files.resolve(path, base)) for key, path in given.files().items()},
    )


def _endpoint(text: str, *, tls: bool) -> str:
    """Parse an etcd endpoint, given as `host:port` or as a URL that etcdctl accepts."""
    scheme, _, address = clean(text).rstrip("/").rpartition("://")
    expected = "https" if tls else "http"
    if scheme.lower() not in ("", expected) or not address:
        raise InputError(
            f"endpoints: {'with' if tls else 'without'} ca_file, expected host:port or "
            f"{expected}://host:port, not {quote(text)}"
        )
    endpoint = schema.convert(address, Address, "endpoints")
    if not tls and not re.fullmatch(r"(127(\.\d+){3}|localhost|\[::1\]):\d+", endpoint):
        raise InputError(f"endpoints: {endpoint} is not on loopback and needs TLS: set ca_file")
    return endpoint
