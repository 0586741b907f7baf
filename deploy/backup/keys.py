"""age keys, and the compression and encryption of one backup object."""

import gzip
import hashlib
import os
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

lazy import pyrage
lazy from pyrage import IdentityError, RecipientError, x25519
lazy from pyrage.x25519 import Identity

from coordinator.runtime.atomic_files import (
    PRIVATE,
    sync_folder_if_possible,
)
from deploy.backup import BackupError
from deploy.inputs.files import read_text
from deploy.inputs.values import InputError, clean, quote


def generate(path: Path) -> str:
    """Writes a new private key in `age-keygen`'s format, and returns its public key."""
    identity = x25519.Identity.generate()
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_SYNC, PRIVATE)
        try:
            with open(descriptor, "w") as file:
                file.write(f"# public key: {identity.to_public()}\n{identity}\n")
        except OSError:
            path.unlink()
            raise
        sync_folder_if_possible(path.parent)
    except OSError as problem:
        raise BackupError(f"cannot create {path}: {problem.strerror}") from problem
    return str(identity.to_public())


def parse_recipient(text: str) -> str:
    """Validates an age public key for backup encryption. Raises `InputError`."""
    if "AGE-SECRET-KEY" in clean(text).upper():
        raise InputError("this is a private key; expected the public one, which starts with age1")
    try:
        return str(x25519.Recipient.from_str(clean(text).lower()))
    except RecipientError as problem:
        raise InputError(
            f"expected a public key (age1...) from `kessai backup keygen`, not {quote(text)}"
        ) from problem


class Encryptor:
    """Compresses and encrypts for a set of public keys, which `fingerprint` identifies."""

    def __init__(self, recipients: Iterable[str]) -> None:
        self.recipients = tuple(sorted(set(recipients)))
        self.fingerprint = hashlib.sha256(" ".join(self.recipients).encode()).hexdigest()[:8]
        self._keys = [x25519.Recipient.from_str(each) for each in self.recipients]

    def encrypt(self, content: bytes) -> bytes:
        """Compresses a backup object, and encrypts it with age for every recipient."""
        return bytes(pyrage.encrypt(gzip.compress(content, 1), self._keys))

    def with_temporary_key(self) -> tuple[Encryptor, Decryptor]:
        """Add a recipient whose key exists only in memory, to verify what was just stored."""
        identity = x25519.Identity.generate()
        return Encryptor([*self.recipients, str(identity.to_public())]), Decryptor((), identity)


class Decryptor:
    """The private keys in age identity files. Raises `InputError`, which never quotes a key."""

    def __init__(self, files: Iterable[Path], *identities: Identity) -> None:
        self._keys = list(identities)
        for file in files:
            for number, line in list(_key_lines(file)) or [(1, "")]:
                try:
                    self._keys.append(x25519.Identity.from_str(line))
                except IdentityError:
                    raise InputError(
                        f"{file}: line {number}: expected a private key (AGE-SECRET-KEY-1...)"
                    ) from None
        self.recipients = tuple(str(each.to_public()) for each in self._keys)

    def decrypt(self, content: bytes) -> bytes:
        """Decrypts and decompresses a backup object.

        Raises `ValueError` if the content was changed, or is for other keys.
        """
        try:
            return gzip.decompress(pyrage.decrypt(content, self._keys))
        except (pyrage.DecryptError, OSError, EOFError, zlib.error) as problem:
            raise ValueError(" ".join(str(problem).split())) from problem


def _key_lines(file: Path) -> Iterator[tuple[int, str]]:
    """Yields the numbered lines of a key file, without comments and blank lines."""
    for number, line in enumerate(map(clean, read_text(file).splitlines()), 1):
        if line and not line.startswith("#"):
            yield number, line
