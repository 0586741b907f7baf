"""Reads a cluster's merchant registry, compares two registries and uploads the difference."""

import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal

import msgspec

from deploy.clusters import ClusterError, patience
from deploy.clusters.node_client import Control
from deploy.merchants.leader import LeaderConnection
from node.ledger import registry
from node.ledger.registry import Head, Merchant, Part, ReadRows

_PART_BYTES: Final = 64 * 1024
_PART_SHARDS: Final = 256
"""Each shard costs a read and a write, however few bytes it has."""
_ENVELOPE_BYTES: Final = 256
_PAUSE_FACTOR: Final = 15
"""Payments wait while a part commits, so an upload pauses this many times as long after each."""
_MAX_PAUSE_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Registry:
    """Merchants by id, and the merchant id of each terminal."""

    merchants: dict[str, Merchant] = field(default_factory=dict)
    terminals: dict[str, str] = field(default_factory=dict)

    def terminals_by_merchant(self) -> dict[str, list[str]]:
        """Group the terminal ids by merchant, with both in order of id."""
        found: dict[str, list[str]] = {merchant: [] for merchant in sorted(self.merchants)}
        for terminal, merchant in sorted(self.terminals.items()):
            found.setdefault(merchant, []).append(terminal)
        return found


class Change(msgspec.Struct, frozen=True):
    """One line of a preview."""

    action: Literal["remove", "change", "add"]
    kind: Literal["merchant", "terminal"]
    id: str
    detail: str


def download(read: ReadRows, *, terminals: bool = True) -> tuple[Head, Registry]:
    """Read one consistent revision of the merchant registry, restarting if it is updated."""
    while True:
        head = registry.read_head(read)
        merchants = registry.read_merchants(read, head)
        found = Registry(merchants, registry.read_terminals(read, head) if terminals else {})
        if registry.read_head(read) == head:
            return head, found


def compare(old: Registry, new: Registry) -> list[Change]:
    """List the merchants and terminals that differ between two registries.

    Removals come first, as a short preview must show them.
    """
    changes = [
        *_compare("merchant", old.merchants, new.merchants, _describe_merchant),
        *_compare("terminal", old.terminals, new.terminals, lambda owner: {"merchant": owner}),
    ]
    return sorted(changes, key=lambda each: ("remove", "change", "add").index(each.action))


def _compare[T](
    kind: Literal["merchant", "terminal"],
    old: Mapping[str, T],
    new: Mapping[str, T],
    describe: Callable[[T], dict[str, str]],
) -> Iterator[Change]:
    """Yield the additions, removals and changes between two tables of the registry."""
    for name in sorted(_changed_keys(old, new)):
        if name in old and name in new:
            before, after = describe(old[name]), describe(new[name])
            keys = _changed_keys(before, after)
            details = [f"{k} {before[k] or 'none'} -> {after[k] or 'none'}" for k in sorted(keys)]
            yield Change("change", kind, name, "; ".join(details))
        else:
            values = describe(new[name] if name in new else old[name])
            detail = "; ".join(f"{key} {value}" for key, value in values.items() if value)
            yield Change("add" if name in new else "remove", kind, name, detail)


def _changed_keys[T](old: Mapping[str, T], new: Mapping[str, T]) -> list[str]:
    """List the keys that were added, removed or changed between two mappings."""
    return [name for name in old.keys() | new.keys() if old.get(name) != new.get(name)]


def _describe_merchant(merchant: Merchant) -> dict[str, str]:
    """Return a merchant's name, contracts, contacts and language as text for a preview."""
    return {
        "name": merchant.name,
        "contracts": " ".join(each.name for each in merchant.contracts),
        "contacts": " ".join(each.address for each in merchant.contacts),
        "language": merchant.language,
    }


def split(old: Registry, new: Registry, base: int, message_bytes: int = _PART_BYTES) -> list[bytes]:
    """Encode the update from registry `old` to `new` as parts that each fit in one message.

    `base` is the revision of `old`. Raises `ClusterError`.
    """
    shards: dict[int, dict[str, Any]] = {
        **_changed_shards(old.merchants, new.merchants, registry.merchant_shard),
        **_changed_shards(old.terminals, new.terminals, registry.terminal_shard),
    }
    groups: list[list[int]] = []
    free = 0
    for shard, entries in shards.items():
        size = len(msgspec.json.encode({shard: entries}))
        if size + _ENVELOPE_BYTES > message_bytes:
            largest = max(entries, key=lambda name: len(msgspec.json.encode(entries[name])))
            raise ClusterError(
                f"nothing is changed: storing {largest} needs `limits.message_bytes` of at least "
                f"{size + _ENVELOPE_BYTES} in the topology"
            )
        if size > free or len(groups[-1]) == _PART_SHARDS:
            groups.append([])
            free = min(message_bytes, _PART_BYTES) - _ENVELOPE_BYTES
        groups[-1].append(shard)
        free -= size
    upload_id, parts = secrets.token_hex(8), []
    for number, group in enumerate(groups):
        merchants = {each: shards[each] for each in group if each in registry.MERCHANT_SHARDS}
        terminals = {each: shards[each] for each in group if each in registry.TERMINAL_SHARDS}
        part = Part(upload_id, base, number, group is groups[-1], merchants, terminals)
        parts.append(msgspec.json.encode(part))
    return parts


def _changed_shards[T](
    old: Mapping[str, T], new: Mapping[str, T], shard_of: Callable[[str], int]
) -> dict[int, dict[str, T]]:
    """Group the new entries into hash buckets, and return the buckets that differ from `old`."""
    contents: dict[int, dict[str, T]] = defaultdict(dict)
    for name, value in new.items():
        contents[shard_of(name)][name] = value
    return {shard: contents[shard] for shard in sorted(set(map(shard_of, _changed_keys(old, new))))}


def upload(
    leader: LeaderConnection,
    parts: Sequence[bytes],
    progress: Callable[[int], None] = lambda sent: None,
) -> None:
    """Send a registry update's parts to the leader in order, across failovers.

    The last one commits. Raises `ClusterError`.
    """
    for sent, part in enumerate(parts, 1):
        last, started = sent == len(parts), time.monotonic()
        if last:
            patience.begin_change()
        try:
            refused = leader.call(partial(Control.update_registry, part=part))
        except ClusterError as problem:
            state = "the update may have been committed" if last else "nothing is changed"
            raise ClusterError(f"{problem}; {state}: run the command again") from problem
        if refused:
            raise ClusterError(f"nothing is changed: {refused}")
        progress(sent)
        if not last:
            time.sleep(min(_PAUSE_FACTOR * (time.monotonic() - started), _MAX_PAUSE_S))
