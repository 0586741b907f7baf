"""Detects a bundle whose CAs are foreign to those that a host trusts.

The playbooks send this file to each host before they change any, as `python3 - FINGERPRINTS`. A
host may have an older package or none, so it imports only the standard library.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import sys
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

CA_FILES: Final = ("cluster-ca.pem", "shops-ca.pem")

Fingerprints = Mapping[str, Collection[str]]
"""The SHA-256 of each CA's public key, by the name of the file that lists the CA."""

_PEM: Final = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END CERTIFICATE-----", re.DOTALL)
_VERSION_TAG: Final = 0xA0


def fingerprints(files: Mapping[Path, bytes]) -> dict[str, list[str]]:
    """Returns the SHA-256 fingerprints of the CA public keys in `files`, by CA file name.

    The paths in `files` are relative to /etc/kessai.
    Keys are compared, not certificates, because a CA's certificate may be issued again.
    """
    found: dict[str, set[str]] = {}
    for path, content in files.items():
        if path.name in CA_FILES and path.parts[1:2] == ("certificates",):
            for key in _public_keys(content):
                found.setdefault(path.name, set()).add(hashlib.sha256(key).hexdigest())
    return {name: sorted(keys) for name, keys in found.items()}


def installed(config: Path) -> dict[str, list[str]]:
    """Returns the fingerprints of the CA certificates installed on a host, by CA file name."""
    paths = (path for name in CA_FILES for path in config.glob(f"*/certificates/**/{name}"))
    return fingerprints({path.relative_to(config): path.read_bytes() for path in paths})


def conflict(current: Fingerprints, offered: Fingerprints) -> str:
    """Returns an error message if new CA files share no CA with those installed on the host.

    The message is empty if each file keeps at least one CA.
    """
    foreign = [
        name
        for name in CA_FILES
        if current.get(name) and offered.get(name) and set(current[name]).isdisjoint(offered[name])
    ]
    if not foreign:
        return ""
    return (
        f"the bundle shares no CA with the installed {' and '.join(foreign)}, so it would lock "
        "out the cluster's clients. Build it from the certificate directory of this cluster, or "
        "replace the CA in steps, as the certificates runbook describes"
    )


def _public_keys(pem: bytes) -> Iterator[bytes]:
    """The SubjectPublicKeyInfo of each certificate (RFC 5280, 4.1). Skips damaged ones."""
    for text in _PEM.findall(pem):
        try:
            certificate = _children(base64.b64decode(text))
            fields = _children(certificate[0])
            yield fields[6 if fields[0][0] == _VERSION_TAG else 5]
        except (IndexError, ValueError):
            continue


def _children(sequence: bytes) -> list[bytes]:
    """The elements of a DER sequence, each with its header. Raises `IndexError` if it is cut."""
    position, end = _extent(sequence, 0)
    found = []
    while position < end:
        following = _extent(sequence, position)[1]
        found.append(sequence[position:following])
        position = following
    return found


def _extent(der: bytes, position: int) -> tuple[int, int]:
    """Returns the start and end offsets of the content of the DER element at `position`."""
    start, length = position + 2, der[position + 1]
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[position + 2 : start], "big")
    if start + length > len(der):
        raise IndexError("truncated element")
    return start, start + length


if __name__ == "__main__":
    sys.stdout.write(conflict(installed(Path("/etc/kessai")), json.loads(sys.argv[1])))
