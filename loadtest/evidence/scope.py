"""Reduces a ledger export to one run, on a cluster that holds other data too.

A run has its own terminals and stored-value accounts, so its rows balance without the others.
"""

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import replace

from loadtest.client.history import History
from loadtest.evidence.bundle import EvidenceError
from loadtest.evidence.ledger import Balance, End, Entry, Forward, Horizon, LedgerLine, Meta

_DECODER: Final = msgspec.json.Decoder(LedgerLine)


@dataclass(frozen=True, slots=True)
class RunScope:
    """A run's part of a ledger. Its log entries follow `start_index`, up to `end_index`."""

    terminals: frozenset[str]
    accounts: Container[tuple[int, str]]
    start_index: int
    end_index: int

    @classmethod
    def of(cls, history: History, start_index: int, end_index: int) -> RunScope:
        """Build a filter for the ledger rows that belong to one test run's request history."""
        accounts = ((each.request.service, each.request.card_token) for each in history.intents)
        return cls(
            frozenset(each.request.terminal for each in history.intents),
            history.scratch.to_set(accounts, tuple[int, str]),
            start_index,
            end_index,
        )

    def filter(self, lines: Iterable[str]) -> Iterator[str]:
        """Filter a ledger export's lines down to this run's rows, with a corrected end marker.

        Raises `EvidenceError`.
        """
        kept = 0
        for count, line in enumerate(lines):
            try:
                row = _DECODER.decode(line)
            except msgspec.MsgspecError as problem:
                raise EvidenceError(f"line {count + 1} of the export: {problem}") from problem
            if row == End(count):
                yield msgspec.json.encode(End(kept)).decode()
                return
            if (reduced := self._filter_row(row)) is not None:
                kept += 1
                yield line if reduced is row else msgspec.json.encode(reduced).decode()
        raise EvidenceError("the export is truncated")

    def _filter_row(self, row: LedgerLine) -> LedgerLine | None:
        """Return the part of an exported ledger row that belongs to this run, or None."""
        match row:
            case Meta():
                omitted = max(row.prune_index, min(self.start_index, row.index))
                return replace(row, prune_index=omitted, run_end_index=self.end_index)
            case Entry():
                own = tuple(each for each in row.commands if each.terminal in self.terminals)
                return replace(row, commands=own) if row.index > self.start_index else None
            case Horizon():
                return row
            case Balance() | Forward(of="account"):
                return row if (row.service, row.card_token) in self.accounts else None
            case End():
                return None
        return row if row.terminal in self.terminals else None
