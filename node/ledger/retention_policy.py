"""What the ledger knows of its retention: the policy, the archive and its objects (A6, A7)."""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

DAYS_MAX: Final = 36_500

Count = Annotated[int, msgspec.Meta(ge=0, le=2**53)]
Digest = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
ObjectKey = Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{8}/[0-9a-f]{16}\Z")]
Text = Annotated[str, msgspec.Meta(min_length=1, max_length=4096)]

NAMED_TERMINALS: Final = 3


class Policy(msgspec.Struct, frozen=True, array_like=True):
    """The ledger keeps `days` business dates, and older records go to the backup `target`."""

    days: Annotated[int, msgspec.Meta(ge=1, le=DAYS_MAX)]
    target: Text

    def __str__(self) -> str:
        """Describe the policy in a message."""
        unit = "day" if self.days == 1 else "days"
        return f"{self.days:,} {unit}, with the archive in {self.target}"

    def allows(self, other: Policy) -> bool:
        """Whether `other` may replace this policy without an operator's confirmation."""
        return other.target == self.target and other.days >= self.days


class ArchiveOrigin(msgspec.Struct, frozen=True, array_like=True):
    """The archive as the ledger adopted it. It never changes, wherever either of them moves.

    `cluster_id` is the one in its catalogue. By then, it had lost `missing` records from before the
    date `incomplete_before`.
    """

    cluster_id: str
    missing: Count = 0
    incomplete_before: Count = 0


class PassReport(msgspec.Struct, frozen=True, array_like=True):
    """What the archiver's last pass found, for the status.

    `is_idle`: the horizon waits for terminals to use later dates. `unclosed_records` old records
    are in no daily close, and `unclosed_terminals` have the most, each as `MERCHANT/TERMINAL`.
    The pass stopped if the archive lacked `missing` records.
    """

    is_idle: bool = False
    unclosed_records: Count = 0
    unclosed_terminals: Annotated[tuple[Text, ...], msgspec.Meta(max_length=NAMED_TERMINALS)] = ()
    missing: Count = 0


decode_count = msgspec.msgpack.Decoder(int).decode


def decode_objects(rows: Iterable[tuple[str, bytes]]) -> dict[str, int]:
    """Decode rows of table ARCHIVED: the number of deleted records, by `object_key`."""
    return {key: decode_count(row) for key, row in rows}


def object_key(date: int, digest: str) -> str:
    """Build the key of an archive object in table ARCHIVED."""
    return f"{date:08d}/{digest}"


def date_of_object(key: str) -> int:
    """Return the business date in an `object_key`."""
    return int(key.partition("/")[0])
