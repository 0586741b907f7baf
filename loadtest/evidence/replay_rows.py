"""Reads `replay-rows.ndjson`, which says where in the user's file each replayed request came from.

Its first line is a `RowsHeader`, and each other line is a `RowEntry`. It only labels requests and
decides no verdict, so a missing or damaged file leaves them unlabelled. The manifest shows that.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import msgspec

REPLAY_ROWS: Final = "replay-rows.ndjson"
SETUP_PREFIX: Final = "S"
"""Starts the ids of the terminals that send what a file presupposes, such as stored value."""

TimeKind = Literal["an elapsed time", "a time of day", "a date and time"]


@dataclass(frozen=True, slots=True)
class FileRow:
    """A row of a replay file. `id` and `terminal` are the user's text, and may be empty."""

    line: int
    id: str
    terminal: str
    time: str


class RowsHeader(msgspec.Struct, frozen=True):
    """The replayed file. `start_s` and `end_s` are on its own clock; `tag` is the load plan's."""

    file: str
    format: str
    time_kind: TimeKind
    start_s: float
    end_s: float
    speed: float
    tag: str = ""

    def terminal_number(self, terminal: str) -> int | None:
        """Return the number of a generated terminal, or None if it is not one of this replay."""
        found = re.fullmatch(rf"[T{SETUP_PREFIX}]{re.escape(self.tag)}(\d{{4}})", terminal)
        return int(found[1]) if found else None


class RowEntry(msgspec.Struct, frozen=True):
    """The row that the generated terminal `number` sent with this STAN."""

    number: int
    stan: int
    row: FileRow


def read_header(folder: Path) -> RowsHeader | None:
    """Describe the file that a run replayed; None if its evidence does not."""
    with suppress(OSError, ValueError), (folder / REPLAY_ROWS).open("rb") as file:
        return msgspec.json.decode(file.readline(), type=RowsHeader)
    return None


def find_rows(folder: Path, keys: Collection[str]) -> dict[str, FileRow | None]:
    """Map the idempotency keys of a replay to their rows, and those of setup requests to None.

    Other keys are left out. A terminal's automatic reversal has the row of its payment.
    """
    header = read_header(folder)
    found: dict[str, FileRow | None] = {}
    wanted: dict[tuple[int, int], list[str]] = {}
    for key in keys:
        parts = re.fullmatch(r"([^.]+)\.\d+\.(\d+)\.\d+", key)
        if not header or not parts or (number := header.terminal_number(parts[1])) is None:
            continue
        if key.startswith(SETUP_PREFIX):
            found[key] = None
        else:
            wanted.setdefault((number, int(parts[2])), []).append(key)
    with suppress(OSError, ValueError), (folder / REPLAY_ROWS).open("rb") as file:
        file.readline()
        decode = msgspec.json.Decoder(RowEntry).decode
        while wanted and (line := file.readline()):
            entry = decode(line)
            found |= dict.fromkeys(wanted.pop((entry.number, entry.stan), ()), entry.row)
    return found
