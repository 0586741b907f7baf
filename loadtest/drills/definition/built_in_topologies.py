"""Recognises the topologies on which the tighter time limits were measured."""

import json
import zlib
from typing import Final

from deploy.inputs.files import read_toml
from deploy.inputs.values import InputError
from deploy.topology import FOLDER

CHECKSUMS: Final = {
    "legacy-2node": 3009052473,
    "one-site-3node": 2026974541,
    "postgres-3node": 840125069,
    "postgres-two-sites": 2849069943,
    "renewed-3node": 2342256329,
    "renewed-acquirers": 1959536691,
}
"""Of the files as shipped. In a checkout, users can edit them or add their own beside them."""


def is_unchanged_built_in(source: str) -> bool:
    """Whether a topology's name or path is the name of a built-in one that nobody has edited.

    No such topology has hosts, so it can only run on this machine.
    """
    return source in CHECKSUMS and compute_checksum(source) == CHECKSUMS[source]


def compute_checksum(name: str) -> int | None:
    """Return the checksum of a built-in topology's settings, or None if it cannot be read."""
    try:
        settings = read_toml(FOLDER / f"{name}.toml")
    except InputError:
        return None
    return zlib.crc32(json.dumps(settings, sort_keys=True, default=str).encode())
