"""The merchant registry: its rows in the ledger, and atomic updates of any size.

Merchants and terminals are hashed into shards, so that an import writes thousands of rows instead
of one per terminal. Each shard has two rows, and a bitmap in the head row selects the live one. An
update writes the spare rows in parts, one log entry each, and its last part flips their bits.
"""

import enum
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Annotated, Final, Literal

import msgspec

from node.ledger.commands import Command, Type, control_command
from node.ledger.tables import LedgerStorage, Table

SHARDS: Final = 4096
"""The number of merchant shards, and of terminal shards. It is part of the log format."""

MERCHANT_SHARDS: Final = range(SHARDS)
TERMINAL_SHARDS: Final = range(SHARDS, 2 * SHARDS)
HEAD_KEY: Final = "head"
_UPLOAD_KEY: Final = "upload"
_COMMAND_PREFIX: Final = "registry."

ReadRows = Callable[[Table, Collection[str]], dict[str, bytes]]
"""`LedgerStorage.get`, or the same over the control API."""


class Contract(enum.IntEnum):
    """A service that a merchant may use, numbered as `Service`. Transit IC is sent as e-money."""

    CREDIT = 1
    UNIONPAY = 2
    J_DEBIT = 3
    E_MONEY = 4
    POINT = 5
    COUPON = 6
    DCC = 7
    TRANSIT_IC = 100


class Channel(enum.StrEnum):
    """How a contact receives notices."""

    EMAIL = "email"
    FAX = "fax"
    WEBHOOK = "webhook"


class Contact(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """A recipient of notices: a mail address, fax number or URL."""

    channel: Channel
    address: str


class Merchant(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A registered merchant. An empty `language` means notices in both."""

    name: str
    contracts: Annotated[tuple[Contract, ...], msgspec.Meta(min_length=1)]
    contacts: tuple[Contact, ...] = ()
    language: Literal["", "ja", "en"] = ""


class Head(msgspec.Struct, frozen=True):
    """The live version of the registry. `created_ms` is the time of revision 1."""

    revision: int = 0
    merchants: int = 0
    terminals: int = 0
    created_ms: int = 0
    slots: bytes = bytes(2 * SHARDS // 8)

    def key(self, shard: int, *, spare: bool = False) -> str:
        """Return the row key of a registry shard: of its current copy, or the other if `spare`.

        Each shard has two copies, so that an update can be written before it takes effect.
        """
        return f"{shard}.{(self.slots[shard // 8] >> shard % 8 & 1) ^ spare}"


class Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One step of an update of revision `base`: the complete new contents of some shards.

    Parts are numbered from 0. Part 0 supersedes any unfinished upload, and `last` commits.
    """

    upload: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{1,32}\Z")]
    base: int
    number: int
    last: bool
    merchants: dict[int, dict[str, Merchant]] = {}
    terminals: dict[int, dict[str, str]] = {}

    def __post_init__(self) -> None:
        """Raise `ValueError` if a shard is out of range or holds another shard's ids."""
        for shards, numbers, shard_of in (
            (self.merchants, MERCHANT_SHARDS, merchant_shard),
            (self.terminals, TERMINAL_SHARDS, terminal_shard),
        ):
            for shard, entries in shards.items():
                if shard not in numbers or any(shard_of(name) != shard for name in entries):
                    raise ValueError(f"shard {shard} is out of range or holds another shard's ids")


class _Upload(msgspec.Struct, frozen=True):
    """The update in progress, with the head that its commit would write."""

    id: str
    parts: int
    head: Head


_encode: Final = msgspec.msgpack.Encoder(order="deterministic").encode
_decode_head: Final = msgspec.msgpack.Decoder(Head).decode
_decode_upload: Final = msgspec.msgpack.Decoder(_Upload).decode
_decode_entries: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
decode_merchants: Final = msgspec.msgpack.Decoder(dict[str, Merchant]).decode
decode_terminals: Final = msgspec.msgpack.Decoder(dict[str, str]).decode
decode_part: Final = msgspec.json.Decoder(Part).decode
_EMPTY_SHARD: Final = _encode({})


def merchant_shard(merchant: str) -> int:
    """Return the number of the merchant registry shard that holds a merchant."""
    return zlib.crc32(merchant.encode()) % SHARDS


def terminal_shard(terminal: str) -> int:
    """Return the number of the merchant registry shard that maps a terminal to its merchant."""
    return SHARDS + zlib.crc32(terminal.encode()) % SHARDS


def read_head(read: ReadRows) -> Head:
    """Read the merchant registry's live version, which is revision 0 if there is no registry."""
    row = read(Table.REGISTRY, (HEAD_KEY,)).get(HEAD_KEY)
    return Head() if row is None else _decode_head(row)


def read_shards(read: ReadRows, head: Head, shards: Iterable[int]) -> dict[int, bytes]:
    """Read the encoded contents of merchant registry shards.

    They are valid only if `head` is still live afterwards.
    """
    keys = {shard: head.key(shard) for shard in shards}
    rows = read(Table.REGISTRY, list(keys.values())) if head.revision else {}
    return {shard: rows.get(key, _EMPTY_SHARD) for shard, key in keys.items()}


def read_merchants(read: ReadRows, head: Head) -> dict[str, Merchant]:
    """Read all registered merchants, keyed by id."""
    rows = read_shards(read, head, MERCHANT_SHARDS if head.revision else ()).values()
    return {name: merchant for row in rows for name, merchant in decode_merchants(row).items()}


def read_terminals(read: ReadRows, head: Head) -> dict[str, str]:
    """The merchant id of every registered terminal."""
    rows = read_shards(read, head, TERMINAL_SHARDS if head.revision else ()).values()
    return {name: merchant for row in rows for name, merchant in decode_terminals(row).items()}


def update_command(part: Part) -> Command:
    """Build the control command that applies one part of a merchant registry update.

    Its key makes a retry idempotent.
    """
    text = msgspec.json.encode(part).decode()
    return control_command(f"{_COMMAND_PREFIX}{part.upload}-{part.number}", text)


def is_update(command: Command) -> bool:
    """Whether `command` carries a part of a merchant registry update."""
    return command.type == Type.ORDER and command.key.startswith(_COMMAND_PREFIX)


def keys_for(commands: Iterable[Command]) -> set[str]:
    """Return the keys of the merchant registry rows that `commands` may read or write."""
    keys, shards = {HEAD_KEY}, set[int]()
    for command in commands:
        shards.update((merchant_shard(command.merchant), terminal_shard(command.terminal)))
        if is_update(command):
            part = decode_part(command.memo)
            keys.add(_UPLOAD_KEY)
            shards.update(part.merchants, part.terminals)
    return keys | {f"{shard}.{slot}" for shard in shards for slot in (0, 1)}


def apply_part(storage: LedgerStorage, text: str, stamp_ms: int) -> str:
    """Apply one encoded part of a registry update, and return why it was declined, or ""."""
    try:
        part = decode_part(text)
    except msgspec.MsgspecError:
        return "the update is malformed"
    live = read_head(storage.get)
    if part.base != live.revision:
        return "the registry was changed concurrently"
    staged = _staged_head(storage, part, live, stamp_ms)
    if staged is None:
        return "another update superseded this one"
    shards: dict[int, Mapping[str, object]] = {**part.merchants, **part.terminals}
    if any(staged.key(shard) != live.key(shard) for shard in shards):
        return "the update holds a shard twice"
    staged = _head_with_updated_shards(staged, shards, read_shards(storage.get, live, shards))
    rows = {live.key(shard, spare=True): _encode(entries) for shard, entries in shards.items()}
    rows[_UPLOAD_KEY] = _encode(_Upload(part.upload, part.number + 1, staged))
    if part.last:
        rows[HEAD_KEY] = _encode(staged)
    storage.put(Table.REGISTRY, sorted(rows.items()))
    return ""


def _staged_head(storage: LedgerStorage, part: Part, live: Head, stamp_ms: int) -> Head | None:
    """Return the header of the merchant registry version that a multi-part upload is building.

    Returns None if `part` is not the next one.
    """
    if part.number == 0:
        created_ms = live.created_ms or stamp_ms
        return msgspec.structs.replace(live, revision=live.revision + 1, created_ms=created_ms)
    row = storage.get(Table.REGISTRY, (_UPLOAD_KEY,)).get(_UPLOAD_KEY)
    if row is None:
        return None
    upload = _decode_upload(row)
    expected = (upload.id, upload.parts, upload.head.revision - 1)
    return upload.head if (part.upload, part.number, part.base) == expected else None


def _head_with_updated_shards(
    head: Head, shards: Mapping[int, Mapping[str, object]], before: Mapping[int, bytes]
) -> Head:
    """Return a merchant registry header that points to the rewritten shards, with new counts."""
    slots, counts = bytearray(head.slots), [head.merchants, head.terminals]
    for shard, entries in shards.items():
        slots[shard // 8] ^= 1 << shard % 8
        counts[shard // SHARDS] += len(entries) - len(_decode_entries(before[shard]))
    return Head(head.revision, counts[0], counts[1], head.created_ms, bytes(slots))


def find_problems(read: ReadRows) -> Iterator[str]:
    """Audit the merchant registry's counts, and check that every terminal's merchant exists."""
    try:
        head = read_head(read)
        merchants, terminals = read_merchants(read, head), read_terminals(read, head)
    except msgspec.MsgspecError as problem:
        yield f"registry: cannot be read: {problem}"
        return
    if (len(merchants), len(terminals)) != (head.merchants, head.terminals):
        yield (
            f"registry: found {len(merchants)} merchants and {len(terminals)} terminals, "
            f"but {head.merchants} and {head.terminals} were written"
        )
    for terminal, merchant in terminals.items():
        if merchant not in merchants:
            yield f"registry: terminal {terminal} belongs to unknown merchant {merchant}"
