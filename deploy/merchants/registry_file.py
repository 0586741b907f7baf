"""Reads a merchant file in CSV or TOML, and writes one in CSV."""

from __future__ import annotations

import csv
import re
import unicodedata
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TextIO

import msgspec

from deploy.inputs import files, schema, toml_text
from deploy.inputs.csv_table import Column, CsvTable
from deploy.inputs.spreadsheet import as_text
from deploy.inputs.values import InputError, did_you_mean, quote
from deploy.merchants import fields
from deploy.merchants.registry import Registry
from node.ledger.registry import Channel, Contact, Merchant

CONTRACTS: Final = Column(
    "contracts", ("contract", "services", "契約", "契約サービス"), required=True
)
COLUMNS: Final = (
    Column("merchant", ("merchant_id", "加盟店ID", "加盟店番号", "加盟店コード"), required=True),
    Column("name", ("merchant_name", "加盟店名")),
    Column("terminals", ("terminal", "terminal_id", "tid", "端末ID", "端末番号", "端末識別番号")),
    CONTRACTS,
    Column("email", ("emails", "mail", "メール", "メールアドレス")),
    Column("fax", ("fax_number", "FAX番号")),
    Column("webhook", ("webhooks", "webhook_url")),
    Column("language", ("lang", "言語")),
)

_MAX_TOML_BYTES: Final = 64 * 1024 * 1024
_FORMULA: Final = re.compile(r"'*[-=+@＝＋－＠]")
_IDENTIFIERS: Final = frozenset({"merchant", "terminals", "fax"})
"""The columns that a spreadsheet would turn into numbers or dates. They hold no apostrophe."""
_SINGLE_VALUED: Final[Mapping[str, Callable[[str], object]]] = {
    "name": fields.parse_name,
    "contracts": fields.parse_contracts,
    "language": fields.parse_language,
}

_Rows = Iterator[tuple[str, Mapping[str, str]]]
"""Each row's place in the file, and its text by column."""


class FileMerchant(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A `[[merchant]]` table."""

    merchant: str = msgspec.field(name="id")
    contracts: tuple[str, ...]
    name: str = ""
    terminals: tuple[str, ...] = ()
    email: tuple[str, ...] = ()
    fax: tuple[str, ...] = ()
    webhook: tuple[str, ...] = ()
    language: str = ""


class MerchantFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A merchant file in TOML. `merchant = []` removes all merchants."""

    merchant: tuple[FileMerchant, ...]


@dataclass(slots=True)
class _Draft:
    """A merchant whose rows are being merged. `where` is its first row."""

    where: str
    values: dict[str, Any] = field(default_factory=dict)
    sources: dict[str, tuple[str, str]] = field(default_factory=dict)  # each value's text and row
    contacts: set[Contact] = field(default_factory=set)


def read(path: Path, warn: Callable[[str], None] = lambda warning: None) -> Registry:
    """Read and check a file, which is CSV unless its name ends in .toml. Raises `InputError`."""
    drafts: dict[str, _Draft] = {}
    found = Registry()
    is_toml = path.suffix.lower() == ".toml"
    for where, cells in _toml_rows(path) if is_toml else _csv_rows(path, warn):
        with files.naming(f"{path}: {where}"):
            with files.naming("id" if is_toml else "merchant"):
                merchant = fields.parse_merchant_id(cells["merchant"])
            _merge(drafts.setdefault(merchant, _Draft(where)), where, cells)
            _add_terminals(found.terminals, merchant, cells.get("terminals", ""))
    if not drafts and not is_toml:
        raise InputError(f"{path}: has no merchants; to remove all, apply `merchant = []` in TOML")
    for merchant, draft in drafts.items():
        if not draft.values.get("contracts"):
            raise InputError(f"{path}: {draft.where}: contracts: {merchant} needs at least one")
        contacts = tuple(sorted(draft.contacts))
        found.merchants[merchant] = Merchant(**{"name": "", **draft.values}, contacts=contacts)
    for warning in _likely_mistakes(drafts):
        warn(f"{path}: {warning}")
    return found


def _likely_mistakes(drafts: Mapping[str, _Draft]) -> Iterator[str]:
    spellings: dict[str, str] = {}
    for name, draft in drafts.items():
        if (other := spellings.setdefault(name.upper(), name)) != name:
            yield f"{draft.where}: {name} and {other} are different merchants: case matters"
    unreachable = [name for name, draft in drafts.items() if not draft.contacts]
    if 0 < len(unreachable) < len(drafts):  # without any contact, notices are not in use
        more = f" and {len(unreachable) - 5:,} more" if len(unreachable) > 5 else ""
        yield f"no contact, and so no notices, for {', '.join(unreachable[:5])}{more}"


def _merge(draft: _Draft, where: str, cells: Mapping[str, str]) -> None:
    for column, parse in _SINGLE_VALUED.items():
        if text := cells.get(column):
            with files.naming(column):
                value = parse(text)
                if column not in draft.values:
                    draft.values[column], draft.sources[column] = value, (text, where)
                elif not _is_same(draft.values[column], value):
                    first, row = draft.sources[column]
                    raise InputError(f"{quote(text)} conflicts with {quote(first)} at {row}")
    for channel in Channel:
        if text := cells.get(channel):
            with files.naming(channel):
                addresses = fields.parse_addresses(channel, text)
            draft.contacts.update(Contact(channel, each) for each in addresses)


def _is_same(first: object, second: object) -> bool:
    """Equality that ignores the width of characters and spaces, which an error could not show."""
    return first == second or (
        unicodedata.normalize("NFKC", str(first)).split()
        == unicodedata.normalize("NFKC", str(second)).split()
    )


def _add_terminals(terminals: dict[str, str], merchant: str, text: str) -> None:
    with files.naming("terminals"):
        if re.fullmatch(r"\d{1,3}(,\d{3})+", text):
            raise InputError(
                f"{quote(text)} may be one id or several: remove or replace the commas"
            )
        for terminal in map(fields.parse_terminal_id, fields.split_list(text)):
            if (other := terminals.setdefault(terminal, merchant)) != merchant:
                raise InputError(f"{terminal} is listed for both {other} and {merchant}")


def _csv_rows(path: Path, warn: Callable[[str], None]) -> _Rows:
    table = CsvTable(path, COLUMNS)
    absent = [each.name for each in COLUMNS if each.name not in table.found]
    for heading in table.ignored:
        warn(f"{path}: ignoring the column {quote(heading)}{did_you_mean(heading, absent)}")
    for row in table:
        yield f"line {row.line}", {name: _unescape(name, text) for name, text in row.cells.items()}


def _toml_rows(path: Path) -> _Rows:
    text = files.read_text(path, _MAX_TOML_BYTES)
    with files.naming(path):
        tables = schema.convert(toml_text.parse(text), MerchantFile).merchant
    for number, table in enumerate(tables):
        values = msgspec.structs.asdict(table).items()
        yield (
            f"merchant[{number}]",
            {k: v if isinstance(v, str) else "\n".join(v) for k, v in values},
        )


def write_csv(registry: Registry, file: TextIO) -> None:
    """Write a row per terminal, which `read` accepts and a spreadsheet does not alter.

    Only a merchant's first row has its details, so that one edit changes them.
    """
    writer = csv.DictWriter(file, [each.name for each in COLUMNS])
    writer.writeheader()
    for name, terminals in registry.terminals_by_merchant().items():
        merchant = registry.merchants[name]
        cells = {
            "merchant": name,
            "name": merchant.name,
            "contracts": " ".join(each.name for each in merchant.contracts),
            "language": merchant.language,
        }
        for channel in Channel:
            addresses = (each.address for each in merchant.contacts if each.channel is channel)
            cells[channel] = "; ".join(addresses)
        escaped = {column: _escape(column, text) for column, text in cells.items()}
        first, *others = map(as_text, terminals or [""])
        writer.writerow({**escaped, "terminals": first})
        writer.writerows({"merchant": escaped["merchant"], "terminals": each} for each in others)


def _escape(column: str, text: str) -> str:
    if column in _IDENTIFIERS:
        return as_text(text)
    return f"'{text}" if _FORMULA.match(text) else text


def _unescape(column: str, text: str) -> str:
    return text.removeprefix("'") if column in _IDENTIFIERS or _FORMULA.match(text) else text
