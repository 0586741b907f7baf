"""Turns the logs and the export into the sealed evidence of a load test."""

import datetime
import shutil
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.garbage import tune_garbage_collector
from deploy.inputs.tables.mapping import TableMapping
from deploy.inputs.tables.sources import split_sheet
from deploy.inputs.values import InputError
from kessai_client.records import Exchange, SentCall
from loadtest.client.history import Header, Intent, Line, Mark, Result, ResultRecord
from loadtest.client.request import JST, Request, Type
from loadtest.client.scratch.disk import DiskScratch
from loadtest.client.services import DECLINE_MEMO, Service
from loadtest.drills.definition.thresholds import Thresholds
from loadtest.drills.verdict.baseline import Workload
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import SavePlots, evaluate_folder
from loadtest.drills.verdict.record import seal_load_test
from loadtest.drills.verdict.result import RunResult
from loadtest.evidence.bundle import Manifest
from loadtest.evidence.charges import CHARGES, LISTING, Kind, Listing
from loadtest.evidence.logged import (
    GIVEN_UP,
    LOGGED_KEY,
    LOGGED_PROFILE,
    LOGGED_TEST,
    LoggedTest,
)
from loadtest.gate.unfinished import HISTORY
from loadtest.load.schedule import Profile
from loadtest.runs.folders import create_evidence_folder
from loadtest.runs.seal import versions, write_json
from loadtest.tool_logs import cells
from loadtest.tool_logs.export import Export
from loadtest.tool_logs.matching import LoggedPayment, Matcher
from loadtest.tool_logs.request_log import Attempt, Outcome, RequestLog

_BYTES_PER_CHARGE: Final = 20
_BYTES_PER_ATTEMPT: Final = 100
"""These only size the partitions. A row of a plain table is shorter, and a request of k6 longer."""

_SHOWN_CALLS: Final = 4
_RESULTS: Final = {
    Outcome.APPROVED: Result.OK,
    Outcome.DECLINED: Result.DECLINED,
    Outcome.UNKNOWN: Result.UNKNOWN,
}


@dataclass(frozen=True, slots=True)
class TestFiles:
    """The logs of one test and the export of its ledger, with the rules for each."""

    logs: Sequence[Path]
    log_mapping: TableMapping
    export: Path
    export_mapping: TableMapping


def judge_files(
    files: TestFiles,
    limits: Thresholds,
    parent: Path,
    command: str,
    save_plots: SavePlots,
    say: Callable[[str], None],
) -> tuple[RunResult, Path]:
    """Return the result, and its new folder in `parent`, which is removed after any failure.

    Raises `InputError`, `EvidenceError` and `OSError`.
    """
    started = datetime.datetime.now(JST)
    folder = create_evidence_folder(parent, started, LOGGED_PROFILE)
    try:
        with tune_garbage_collector():
            profile = _convert(files, folder)
        workload = Workload(profile.name, profile.rate, profile.duration_s, 0, traffic="")
        # A log does not show how much of a wait was the tool's own, so no delay excuses a miss.
        thresholds = msgspec.structs.replace(limits, strict=True)
        names = ", ".join(path.name for path in (*files.logs, files.export))
        criteria = Criteria(workload, profile, thresholds, target=names)
        result = evaluate_folder(folder, criteria, is_sealing=True, save_plots=save_plots, say=say)
        manifest = Manifest("load", command, started.isoformat(timespec="seconds"), 0, versions())
        seal_load_test(folder, criteria, result, manifest)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    return result, folder


def _convert(files: TestFiles, folder: Path) -> Profile:
    """Write the history and the charges, and return their load."""
    if files.log_mapping.ignored_lines and len(files.logs) > 1:
        raise InputError("--map ignore.line would apply to every log; delete the line instead")
    names: set[str] = set()
    with cells.advising("requests"):
        logs = [
            RequestLog(path, files.log_mapping, at, names) for at, path in enumerate(files.logs)
        ]
    with cells.advising("charges"):
        export = Export(files.export, files.export_mapping)
    rows = sum(map(_measure_bytes, files.logs)) // _BYTES_PER_ATTEMPT
    scratch = DiskScratch(folder, rows + _measure_bytes(files.export) // _BYTES_PER_CHARGE)
    matcher = Matcher(files.logs, files.export, scratch)
    payments = scratch.sort(matcher.join(chain.from_iterable(logs), export), LoggedPayment)
    test = _describe(logs, export, matcher)
    if not payments:
        requests = sum(test.without_id.values())
        raise InputError(
            f"{files.logs[0]}: has no request with a payment_id, and {requests:,} without one"
        )
    problem = matcher.find_problem(
        export.taken_ms, is_dated=test.is_export_dated, resolution_ms=test.resolution_ms
    )
    listing = Listing(
        problem=problem,
        bookings=matcher.bookings,
        since="export",
        kinds=(Kind.SALE,),
        strangers=matcher.strangers,
    )
    write_json(folder / LOGGED_TEST, test)
    write_json(folder / LISTING, listing)
    _write_payments(folder, payments)
    duration_s = max(0.001, (payments[-1].sent_ms - payments[0].sent_ms) / 1000)
    rate = len(payments) / duration_s
    return Profile(LOGGED_PROFILE, "another tool's log", rate, duration_s, terminals=0)


def _measure_bytes(path: Path) -> int:
    return split_sheet(path)[0].stat().st_size


def _describe(logs: Sequence[RequestLog], export: Export, matcher: Matcher) -> LoggedTest:
    sources = [cells.describe_file(log.table) for log in logs]
    seen: dict[str, str] = {}
    for source in filter(lambda each: each.rows, sources):
        if source.sha256 in seen and not split_sheet(Path(source.path))[1]:
            raise InputError(f"{source.path} is the same log as {seen[source.sha256]}")
        seen[source.sha256] = source.path
    tables = [*(log.table for log in logs), export.table]
    has_zones = export.times.has_zones and all(log.times.has_zones for log in logs)
    without_id = sum((log.without_id for log in logs), Counter[str]())
    return LoggedTest(
        logs=tuple(sources),
        export=cells.describe_file(export.table),
        retried=matcher.retried,
        without_id=dict(sorted(without_id.items(), key=lambda each: (-each[1], each[0]))),
        resolution_ms=max(log.resolution_ms or 0 for log in logs),
        is_export_dated=export.taken_ms is not None and has_zones,
        warnings=(*chain.from_iterable(map(cells.list_warnings, tables)), *matcher.list_warnings()),
    )


def _write_payments(folder: Path, payments: Sequence[LoggedPayment]) -> None:
    """Write the history, whose clock starts with the first payment, and the matching charges."""
    encode = msgspec.json.Encoder().encode_lines
    zero_ms = payments[0].sent_ms
    start = Header(folder.name, 0, zero_ms), Mark("load began", 0.0)
    end = Mark("arrivals stopped", round(payments[-1].sent_ms - zero_ms, 3))
    with (folder / HISTORY).open("wb") as history, (folder / CHARGES).open("wb") as charges:
        history.write(encode([*start, end]))
        for number, payment in enumerate(payments):
            history.write(encode(_to_lines(payment, str(number), zero_ms)))
            charges.write(encode([(payment.id, amount) for amount in payment.booked]))


def _to_lines(payment: LoggedPayment, ask: str, zero_ms: float) -> Iterator[Line]:
    told, key = payment.told, LOGGED_KEY + payment.id
    sent_ms, heard_ms = round(payment.sent_ms - zero_ms, 3), round(told.ended_ms - zero_ms, 3)
    # Only the user knows which declines the test data asks for, so none is an error.
    memo = DECLINE_MEMO if told.outcome is Outcome.DECLINED else ""
    request = Request(
        "", "", 0, service=Service.CREDIT, type=Type.SALE, amount_minor=told.amount, memo=memo
    )
    yield Intent(ask, key, sent_ms, sent_ms, request)
    is_plain = told.outcome is Outcome.APPROVED and not payment.attempts
    yield ResultRecord(
        ask,
        key,
        _RESULTS[told.outcome],
        intended_ms=sent_ms,
        sent_ms=sent_ms,
        heard_ms=heard_ms,
        attempts=len(payment.attempts) or 1,
        endpoint="",
        code=GIVEN_UP if told.outcome is Outcome.UNKNOWN else "",
        exchange=None if is_plain else _to_exchange(payment.attempts or [told]),
    )


def _to_exchange(attempts: Sequence[Attempt]) -> Exchange:
    failed = [each for each in attempts if each.outcome is Outcome.UNKNOWN]
    first_ms = {each.answer: each.ended_ms for each in reversed(failed)}
    counts = Counter(each.answer for each in failed)
    calls = [
        SentCall("pay", at > 0, e.sent_ms, e.ended_ms, e.answer or e.outcome.name.lower())
        for at, e in enumerate(attempts)
        if at < _SHOWN_CALLS or e is attempts[-1]
    ]
    return Exchange(
        unanswered=len(failed),
        resent=len(attempts) - 1,
        calls=tuple(calls),
        errors=tuple((answer, count, first_ms[answer]) for answer, count in counts.items()),
    )
