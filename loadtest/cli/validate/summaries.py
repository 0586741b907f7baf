"""Reads each kind of input file, and summarises what it holds."""

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from deploy import topology
from deploy.inputs.files import naming, read_toml
from deploy.inputs.tables.mapping import (
    TableMapping,
    read_mapping,
)
from deploy.inputs.values import InputError
from deploy.japan_time import local
from deploy.local.kinds import choose
from deploy.merchants import registry_file
from deploy.merchants.notices import settings as notice_settings
from deploy.operations import service_windows
from deploy.plurals import count_of
from deploy.reconciliation.comparison import open_reconciliation
from deploy.reconciliation.model import Category
from deploy.topology.acquirers import check_files, find_declined_services, likely_mistakes
from loadtest.availability import assumptions
from loadtest.cli.validate import first_rows
from loadtest.cli.validate.kinds import is_topology_name
from loadtest.client.request import Type
from loadtest.client.services import Service
from loadtest.drills.definition import drill
from loadtest.load.mix_file import read_mix
from loadtest.load.rate_table import load_rate_table
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.summary import Total, report_warnings
from loadtest.own_system.books.system import OwnSystem
from loadtest.own_system.drill import definition as own_system
from node.ledger.services import BEGINS

_OTHER_ROWS: Final[Mapping[str, str]] = {
    Category.FEE_OR_PAYOUT: "fees and payouts, with the file's signs",
    Category.CHARGEBACK: "chargebacks, with the file's signs",
}

_Warn = Callable[[str], None]
_Understood = tuple[Mapping[str, object], list[str]]
"""What a file holds, for JSON and as lines of text."""


def _read_topology(file: Path, warn: _Warn) -> _Understood:
    """Validate a topology file, count its sites and nodes, and list its acquirers."""
    loaded = topology.find(str(file)) if is_topology_name(file) else topology.load(file)
    with naming(file):
        check_files(loaded.acquirers)
    for warning in likely_mistakes(loaded.acquirers):
        warn(f"{file}: {warning}")
    counts, lines = _counts(site=len(loaded.sites), node=len(loaded.nodes))
    routes = [each.describe() for each in loaded.acquirers]
    if declined := find_declined_services(loaded.acquirers, loaded.without_acquirer):
        routes.append(f"declined with code 91 unless routed above: {', '.join(declined)}")
    return counts, [*lines, *routes]


def _read_assumptions(file: Path, _: _Warn) -> _Understood:
    """Validate a file of availability assumptions, and list its tables."""
    assumptions.load_assumptions(file)
    tables = list(read_toml(file))
    return {"tables": tables}, [f"sets {', '.join(tables)}"] if tables else []


def _read_mix(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate a traffic mix, and summarise its shares."""
    payments = read_mix(file, warn, mapping=mapping).payments
    weight = sum(each.weight for each in payments)
    shares = {
        f"{Service(each.service).name} {Type(each.type).name}": {
            "percent": round(100 * each.weight / weight, 2),
            "amount_minor": each.amount if each.type in BEGINS else None,
        }
        for each in payments
    }
    return {"payments": shares}, [
        f"{kind}: {each['percent']:g}%"
        + (f", median amount {each['amount_minor']:,}" if each["amount_minor"] else "")
        for kind, each in shares.items()
    ]


def _read_replay(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate a replay file, and summarise its traffic."""
    summary = compile_replay(file, None, mapping=mapping).summary
    assert summary is not None
    report_warnings(file, summary, warn)
    return _with_rows(vars(summary), summary.describe(), first_rows.of_replay(file, mapping))


def _read_rate_table(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate a rate table, and summarise its traffic."""
    table = load_rate_table(file, mapping=mapping)
    summary = table.summary
    report_warnings(file, summary, warn)
    return _with_rows(vars(summary), summary.describe(), first_rows.of_rate_table(table.profile))


def _read_daily(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate an acquirer's daily file without a ledger, and add up its rows by type."""
    try:
        with open_reconciliation(file, mapping) as reconciliation:
            summary, sums = reconciliation.check_file()
    except OSError as problem:
        raise InputError(str(problem)) from problem
    totals = {
        kind if is_approved else f"{kind} not approved": Total(count, amount)
        for kind, is_approved, count, amount in sums
    }
    report_warnings(file, summary, warn)
    lines = [
        f"{_OTHER_ROWS.get(label, label)}: {each.count:,} for {each.amount_minor:,}"
        for label, each in totals.items()
    ]
    rows = first_rows.of_daily_file(file, mapping)
    return _with_rows({**vars(summary), "totals": totals}, summary.describe() + lines, rows)


def _read_merchants(file: Path, warn: _Warn, mapping: TableMapping) -> _Understood:
    """Validate a merchant file, and count its merchants, terminals and contacts."""
    registry, summary = registry_file.read_with_summary(file, warn, mapping)
    counts, lines = _counts(
        merchant=len(registry.merchants),
        terminal=len(registry.terminals),
        contact=sum(len(each.contacts) for each in registry.merchants.values()),
    )
    if summary is None:
        return counts, lines
    rows = first_rows.of_merchants(registry)
    return _with_rows({**vars(summary), **counts}, summary.describe() + lines, rows)


def _with_rows(
    summary: Mapping[str, object], lines: list[str], rows: Iterable[first_rows.Fields]
) -> _Understood:
    """Add a table's first rows to what was understood of it."""
    first = first_rows.take(rows)
    return {**summary, "first_rows": first}, lines + first_rows.describe(first)


def _read_mapping(file: Path, _: _Warn) -> _Understood:
    """Validate a file of mapping rules, and list them as they would be typed."""
    rules = read_mapping([str(file)]).list_rules()
    return {"rules": rules}, rules


def _read_notices(file: Path, warn: _Warn) -> _Understood:
    """Validate the notice settings, and list the enabled channels."""
    settings = notice_settings.load(file, warn)
    smtp = settings.smtp
    enabled = {"email": smtp, "fax": smtp and smtp.fax_gateway, "webhook": settings.webhooks}
    channels = [name for name, setting in enabled.items() if setting]
    return {"channels": channels}, [f"sends by {', '.join(channels)}"]


def _read_windows(file: Path, _: _Warn) -> _Understood:
    """Validate a file of service windows, and list their times."""
    windows = [
        {"id": each.id, "start": local(each.start_ms), "end": local(each.end_ms)}
        for each in service_windows.read(file, revision=1).windows
    ]
    lines = [f"{each['id']}: {each['start']} to {each['end']}" for each in windows]
    return {"windows": windows}, lines or ["no windows"]


def _read_drill(file: Path, warn: _Warn) -> _Understood:
    """Validate a drill file, warn of likely mistakes, and count its steps."""
    is_own = own_system.is_for_system(file)
    loaded = own_system.load(file) if is_own else drill.load(file, warn=warn)
    choose(loaded.name, loaded.needs, loaded.on)
    for warning in drill.likely_mistakes(loaded):
        warn(f"{file}: {warning}")
    counts, lines = _counts(step=len(loaded.steps))
    return {**counts, "topology": loaded.topology}, [
        f"{lines[0]} on {loaded.topology or 'your own system'}"
    ]


def _read_system(file: Path, warn: _Warn) -> _Understood:
    """Run the file of `--system` without connecting, and list what it declares."""
    system = OwnSystem.load(file)
    declared = system.file
    if not declared.can_list:
        warn(f"{file}: without a method charges, no drill and no load test with --verify can pass")
    for sentence in declared.ignored:
        warn(f"{file}: {sentence}")
    retries = f"retry {count_of(declared.retries, 'time')} and then " if declared.retries else ""
    optional = {
        "payments spend from accounts, whose balances are checked": declared.has_accounts,
        "its totals are checked": declared.has_totals,
        "each payment is prepared first": declared.prepares,
    }
    return {**msgspec.structs.asdict(declared), "faults": list(system.faults)}, [
        f"{declared.name}: after {declared.timeout_s:g} s without a reply, terminals "
        f"{retries}{declared.on_unknown}",
        "each terminal has its own connection"
        if declared.connection == "terminal"
        else "the terminals share a pool of connections",
        f"a booking is listed within {declared.settle_s:g} s",
        f"sends: {', '.join(['pay', *declared.methods])}",
        f"faults: {', '.join(system.faults) or 'none'}",
        *(text for text, is_declared in optional.items() if is_declared),
    ]


def _counts(**counts: int) -> _Understood:
    """Return keyword counts twice: as a dict with plural keys, and as a list of one text line."""
    line = ", ".join(count_of(number, noun) for noun, number in counts.items())
    return {f"{noun}s": number for noun, number in counts.items()}, [line]


READERS: Final[Mapping[str, Callable[[Path, _Warn], _Understood]]] = {
    "assumptions": _read_assumptions,
    "drill": _read_drill,
    "mapping": _read_mapping,
    "notices": _read_notices,
    "system": _read_system,
    "topology": _read_topology,
    "windows": _read_windows,
}
TABLE_READERS: Final[Mapping[str, Callable[[Path, _Warn, TableMapping], _Understood]]] = {
    "daily": _read_daily,
    "merchants": _read_merchants,
    "mix": _read_mix,
    "rate-table": _read_rate_table,
    "replay": _read_replay,
}
