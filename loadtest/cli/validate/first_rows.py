"""The first rows of a valid table as its reader understands them, for `kessai validate`."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from deploy.inputs.tables.mapping import TableMapping
from deploy.inputs.values import quote
from deploy.japan_time import format_jst
from deploy.merchants.registry import Registry
from deploy.reconciliation.daily_file import DailyFile
from loadtest.load.replay.rows import ReplayFile
from loadtest.load.schedule import Profile

_SHOWN_ROWS: Final = 3
_FREE_TEXT: Final = ("terminal", "id", "original", "name")

Fields = Mapping[str, object]


def take(rows: Iterable[Fields]) -> list[Fields]:
    """Return the first rows without their empty fields, and with any card number masked."""
    return [
        {k: quote(v).strip("'\"") if k in _FREE_TEXT else v for k, v in row.items() if v != ""}
        for row in islice(rows, _SHOWN_ROWS)
    ]


def describe(rows: Iterable[Fields]) -> list[str]:
    """Format the result of `take` as lines of text."""
    lines = (", ".join(f"{name} {value}" for name, value in row.items()) for row in rows)
    return ["first rows:", *(f"  {each}" for each in lines)]


def of_replay(path: Path, mapping: TableMapping) -> Iterator[Fields]:
    """Yield a replay's transactions."""
    file = ReplayFile(path, mapping)
    for each in file:
        yield {
            "line": each.line,
            "time": file.times.format(each.at_s),
            "service": each.service.name,
            "type": each.type.name,
            "amount": each.amount,
            "terminal": each.terminal,
            "id": each.id,
            "original": each.original,
        }


def of_rate_table(profile: Profile) -> Iterator[Fields]:
    """Yield a rate table's steps."""
    for start_s, end_s, share in profile.intervals:
        rate = round(share * profile.rate, 3)
        yield {"start_s": round(start_s, 3), "end_s": round(end_s, 3), "rate_per_s": rate}


def of_daily_file(path: Path, mapping: TableMapping) -> Iterator[Fields]:
    """Yield a daily file's messages."""
    for row, payment in DailyFile(path, mapping):
        time = ""
        if row.processed_ms is not None:
            time = format_jst(row.processed_ms)
        yield {
            "line": row.line,
            "rrn": row.rrn,
            "original_rrn": "" if payment == row.rrn else payment,
            "type": row.type,
            "amount": row.amount,
            "response_code": row.code,
            "merchant": row.merchant,
            "terminal": row.terminal,
            "business_date": row.business_date or "",
            "processed_at": time,
        }


def of_merchants(registry: Registry) -> Iterator[Fields]:
    """Yield a merchant file's merchants, each with its first terminals."""
    terminals = registry.terminals_by_merchant()
    for name, merchant in registry.merchants.items():
        more = " ..." if len(terminals[name]) > _SHOWN_ROWS else ""
        yield {
            "merchant": name,
            "name": merchant.name,
            "contracts": " ".join(each.name for each in merchant.contracts),
            "terminals": " ".join(terminals[name][:_SHOWN_ROWS]) + more,
        }
