"""A file that remembers a cluster's nodes, for a restart while the given addresses are down.

It is only a hint: a file that cannot be read or written is reported and otherwise ignored. A client
uses it only if its addresses are unchanged, and the nodes report the same cluster ID.
"""

import logging
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from kessai_client.discovery import NodeList

_log = logging.getLogger("kessai.client")


class _Content(msgspec.Struct, frozen=True):
    format: Literal[1]
    seeds: frozenset[str]
    listed: NodeList | None


_decode: Final = msgspec.json.Decoder(_Content).decode


class NodeCache:
    """The nodes last learned from `seeds`. A list learned from other seeds is not used."""

    def __init__(self, path: Path, seeds: tuple[str, ...]) -> None:
        self._path = path
        self._seeds = frozenset(seeds)

    def load(self) -> NodeList | None:
        """Read the cluster's node list from the cache file; None if absent or for other seeds."""
        try:
            content = _decode(self._path.read_bytes())
        except FileNotFoundError, NotADirectoryError:
            return None
        except (OSError, msgspec.MsgspecError, UnicodeError) as error:
            _log.warning("ignoring the remembered nodes in %s: %s", self._path, error)
            return None
        return content.listed if content.seeds == self._seeds else None

    def save(self, listed: NodeList | None) -> None:
        """Write the cluster's node list to the cache file atomically; None clears the list."""
        partial = Path(f"{self._path}.{uuid.uuid4().hex}")
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            partial.write_bytes(msgspec.json.encode(_Content(1, self._seeds, listed)))
            partial.replace(self._path)
        except OSError as error:
            _log.warning("cannot remember the nodes in %s: %s", self._path, error)
        finally:
            with suppress(OSError):
                partial.unlink()
