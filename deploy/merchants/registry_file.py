"""Reads a merchant file in CSV, .xlsx or TOML, and writes one in CSV."""

import csv
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Final, TextIO

import msgspec

from deploy.inputs import files, schema, toml_text
from deploy.inputs.spreadsheet import as_text, looks_like_value
from deploy.inputs.tables.csv_table import TOTAL, Column, CsvTable, Row
from deploy.inputs.tables.mapping import NO_MAPPING, TableMapping, format_rule
from deploy.inputs.tables.summary import TableSummary
from deploy.inputs.tables.totals import is_certain
from deploy.inputs.tables.vocabulary import MERCHANT, TERMINAL
from deploy.inputs.values import InputError, quote
from deploy.merchants import fields
from deploy.merchants.registry import Registry
from node.ledger.registry import Channel, Contact, Merchant

CONTRACTS: Final = Column(
    "contracts", ("contract", "services", "契約", "契約サービス"), required=True, is_list=True
)
COLUMNS: Final = (
    replace(
        MERCHANT,
        required=True,
        aliases=(*MERCHANT.aliases, "加盟店コード"),
        fallbacks=("加盟店",),
        needs_text=True,
    ),
    Column("name", ("merchant_name", "加盟店名"), free_text=True),
    replace(
        TERMINAL,
        name="terminals",
        aliases=(TERMINAL.name, *TERMINAL.aliases, "tid", "端末識別番号"),
        fallbacks=("端末",),
        is_list=True,
        needs_text=True,
    ),
    CONTRACTS,
    Column("email", ("emails", "mail", "メール", "メールアドレス")),
    Column("fax", ("fax_number", "FAX番号")),
    Column("webhook", ("webhooks", "webhook_url")),
    Column("language", ("lang", "言語")),
)

MAX_TOML_BYTES: Final = 64 * 1024 * 1024
_FORMULA: Final = re.compile(r"'*[-=+@＝＋－＠]")
_COUNT: Final = re.compile(r"([\d,]+ ?(件|店舗?|台|社)?)?")
_HALF_WIDTH_AS_UTF8: Final = re.compile(rb"[ -~]*(?:[\xc6-\xdf][\xa1-\xbf][ -~]*)+")
"""Half-width katakana in CP932 that is also valid UTF-8, for letters such as Cyrillic ones."""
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


def read(
    path: Path,
    warn: Callable[[str], None] = lambda warning: None,
    mapping: TableMapping = NO_MAPPING,
) -> Registry:
    """Read and validate a merchant file: CSV, a workbook or .toml. Raises `InputError`."""
    registry, summary = read_with_summary(path, warn, mapping)
    if summary:
        for text in summary.describe_left_out():
            warn(f"{path}: {text}")
    return registry


def read_with_summary(
    path: Path, warn: Callable[[str], None], mapping: TableMapping = NO_MAPPING
) -> tuple[Registry, TableSummary | None]:
    """Read a merchant file, and return its registry and a summary of rows read and skipped.

    The summary is None for a TOML file.
    """
    drafts: dict[str, _Draft] = {}
    found = Registry()
    doubts: dict[str, list[str]] = {}
    is_toml = path.suffix.lower() == ".toml"
    table = None if is_toml else CsvTable(path, COLUMNS, mapping, kind="merchants")
    if mapping and not table:
        raise InputError(f"{path}: mapping rules apply to a CSV file or a workbook, not to TOML")
    for where, cells in _table_rows(table) if table else _toml_rows(path):
        with files.naming(f"{path}: {where}"):
            with files.naming("merchant" if table else "id"):
                if table and drafts and not cells["merchant"]:
                    raise InputError(
                        "expected an id in every row; if the cell was merged with the one above, "
                        "repeat the id, or use the .xlsx file"
                    )
                merchant = fields.parse_merchant_id(cells["merchant"])
            cells = {k: v for k, v in cells.items() if k == "name" or not fields.is_placeholder(v)}
            _merge(drafts.setdefault(merchant, _Draft(where)), where, cells)
            for doubt in _add_terminals(found.terminals, merchant, cells.get("terminals", "")):
                doubts.setdefault(doubt, []).append(where)
    if table and not drafts:
        raise InputError(f"{path}: has no merchants; to remove all, apply `merchant = []` in TOML")
    similar = dict(_similar_ids(drafts, "merchants"))
    for merchant, draft in drafts.items():
        if not draft.values.get("contracts"):
            hint = f"; {similar[merchant]}" if merchant in similar else ""
            raise InputError(
                f"{path}: {draft.where}: contracts: {merchant} needs at least one{hint}"
            )
        contacts = tuple(sorted(draft.contacts))
        found.merchants[merchant] = Merchant(**{"name": "", **draft.values}, contacts=contacts)
    summary = table.summary() if table else None
    for warning in (
        *(summary.warnings if summary else ()),
        *(f"{_first_few(places)}: {doubt}" for doubt, places in doubts.items()),
        *(f"{drafts[name].where}: {doubt}" for name, doubt in similar.items()),
        *(doubt for _, doubt in _similar_ids(found.terminals, "terminals")),
        *_likely_mistakes(drafts, is_table=bool(table)),
    ):
        warn(f"{path}: {warning}")
    return found, summary


def _similar_ids(ids: Iterable[str], kind: str) -> Iterator[tuple[str, str]]:
    """Yield a warning for ids in a merchant file that differ only in case or leading zeros."""
    spellings: dict[str, str] = {}
    for name in ids:
        if (other := spellings.setdefault(name.upper().lstrip("0"), name)) != name:
            reason = "case matters" if other.upper() == name.upper() else "leading zeros matter"
            yield name, f"{name} and {other} are different {kind}: {reason}"


def _likely_mistakes(drafts: Mapping[str, _Draft], *, is_table: bool) -> Iterator[str]:
    """Yield a warning for each value in a merchant file that is valid but probably wrong."""
    for draft in drafts.values():
        name = draft.values.get("name", "")
        if "\ufffd" in name and not is_table:  # a table checks all its cells
            yield f"{draft.where}: name: U+FFFD stands for text that an earlier conversion has lost"
        if _HALF_WIDTH_AS_UTF8.fullmatch(name.encode()):
            other = name.encode().decode("cp932")
            yield f"{draft.where}: name: read as {quote(name)}, but in CP932 it is {quote(other)}"
    unreachable = [name for name, draft in drafts.items() if not draft.contacts]
    if 0 < len(unreachable) < len(drafts):  # without any contact, notices are not in use
        yield f"no contact, and so no notices, for {_first_few(unreachable)}"


def _first_few(items: Sequence[str]) -> str:
    """Join the first five items, and count the rest."""
    return ", ".join(items[:5]) + (f" and {len(items) - 5:,} more" if len(items) > 5 else "")


def _merge(draft: _Draft, where: str, cells: Mapping[str, str]) -> None:
    """Add one row's values to the merchant being built; raise if they contradict earlier rows."""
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
    """Whether two values are equal, ignoring character width and differences in spacing.

    An error message could not show such differences.
    """
    return first == second or (
        unicodedata.normalize("NFKC", str(first)).split()
        == unicodedata.normalize("NFKC", str(second)).split()
    )


def _add_terminals(terminals: dict[str, str], merchant: str, text: str) -> set[str]:
    """Add the terminals in `text` to a merchant, and return any warnings."""
    doubts: set[str] = set()
    with files.naming("terminals"):
        for terminal in fields.parse_terminal_ids(text, doubts.add):
            if (other := terminals.setdefault(terminal, merchant)) != merchant:
                raise InputError(f"{terminal} is listed for both {other} and {merchant}")
    return doubts


def _table_rows(table: CsvTable) -> _Rows:
    """Yield the merchant rows of a CSV file or workbook."""

    @cache
    def with_contracts() -> set[str]:
        """Return the merchants for which some row of the file lists a payment service contract."""
        return {row["merchant"] for row in table.scan() if not _COUNT.fullmatch(row["contracts"])}

    if table.is_fallback("terminals"):
        _check_terminal_column(table)
    for row in table:
        # A merchant may be named `TOTAL`, but then one of its rows has contracts.
        if _has_total_label(table, row) and row["merchant"] not in with_contracts():
            table.skip(row, TOTAL)
            continue
        for column in ("contracts", "language"):  # a row's own error names the `value` rule
            if not fields.is_placeholder(row[column]):
                row.parse(column, _SINGLE_VALUED[column])
        yield f"line {row.line}", {k: _unescape(k, text) for k, text in row.cells.items()}


def _check_terminal_column(table: CsvTable) -> None:
    """Decide whether `端末` has ids or model names, or raise `InputError` if it may have either.

    An id is valid and belongs to one merchant. Values of several forms are in doubt only if each
    could be a model, which has a short number without leading zeros, such as `VX-520`.
    """
    owners: dict[str, set[str]] = {}
    invalid = 0
    for row in table.scan():
        text = _unescape("terminals", row["terminals"])
        if fields.is_placeholder(text) or _has_total_label(table, row):
            continue
        try:
            for each in fields.parse_terminal_ids(text, lambda warning: None):
                owners.setdefault(each, set()).add(row["merchant"])
        except InputError:
            invalid += 1
    shared = sum(len(each) for each in owners.values() if len(each) > 1)
    if invalid + shared > sum(len(each) == 1 for each in owners.values()):
        table.ignore("terminals")
        return
    forms = {re.sub("[0-9]+", "0", re.sub("[A-Za-z]+", "A", each)): each for each in owners}
    if len(forms) > 1 and all(re.fullmatch(r"\D+[1-9]\d{0,3}\D*", each) for each in owners):
        heading = table.headings[table.found["terminals"]]
        raise InputError(
            f"{table.path}: {quote(heading)} may have terminal ids or model names "
            f"({_first_few(list(forms.values()))}); choose with "
            f"{format_rule('column.terminals', heading)} or {format_rule('ignore.column', heading)}"
        )


def _has_total_label(table: CsvTable, row: Row) -> bool:
    """Whether a row of a merchant file is a spreadsheet's totals row, not a merchant."""
    if row["merchant"]:
        is_labelled = table.found["merchant"] in row.labels
    else:
        is_labelled = any(is_certain(row.values[at]) for at in row.labels)
    return is_labelled and bool(_COUNT.fullmatch(row["contracts"]))


def _toml_rows(path: Path) -> _Rows:
    """Yield the merchants of a TOML file as rows."""
    text = files.read_text(path, MAX_TOML_BYTES)
    with files.naming(path):
        tables = schema.convert(toml_text.parse(text), MerchantFile).merchant
    for number, table in enumerate(tables):
        values = msgspec.structs.asdict(table).items()
        yield (
            f"merchant[{number}]",
            {k: v if isinstance(v, str) else "\n".join(v) for k, v in values},
        )


def write_csv(registry: Registry, file: TextIO) -> None:
    """Export the merchant registry as CSV, a row per terminal, safe to edit in a spreadsheet.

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
    """Protect a cell from a spreadsheet's formula and number conversion."""
    if column in _IDENTIFIERS:
        return as_text(text)
    return f"'{text}" if _may_be_converted(text) else text


def _unescape(column: str, text: str) -> str:
    """Remove the apostrophe that `_escape` added to a cell."""
    return text.removeprefix("'") if column in _IDENTIFIERS or _may_be_converted(text) else text


def _may_be_converted(text: str) -> bool:
    """Whether a spreadsheet may take free text, after any apostrophes, for a formula or value."""
    return bool(_FORMULA.match(text)) or looks_like_value(text.lstrip("'"))
