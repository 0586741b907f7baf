"""The wording and tables of a latency breakdown, shared by the terminal and the HTML report."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from deploy.bilingual import BilingualText, same
from deploy.japan_time import format_jst
from deploy.text_table import align_columns
from loadtest.evidence.attribution import Cause, Stage
from loadtest.evidence.breakdown import UNREMARKABLE_MS, LatencyBreakdown, SlowRequest
from loadtest.evidence.errors import format_utc
from loadtest.evidence.usage import SCENARIO, Usage
from loadtest.reports.replayed_file import add_row_columns
from loadtest.reports.words import filled, word

Table = list[Sequence[BilingualText]]
"""A row of headings, then the rows of values."""

_LISTED_IN_TEXT: Final = 5
_LEAST_SHARE: Final = 0.005
_REQUEST_HEADINGS: Final = ("key", "latency", "wait", "attempts", "node", "cause", "at")


def findings(breakdown: LatencyBreakdown) -> Iterator[BilingualText]:
    """Yield sentences that name the likely cause of latency, or say that there is none."""
    if breakdown.cause is None and breakdown.slow.latency_ms < UNREMARKABLE_MS:
        yield filled("not_diagnosed", f"{UNREMARKABLE_MS:g}")
        return
    explanation = BilingualText(*breakdown.explanations)
    if breakdown.cause is None:
        yield filled("no_cause", explanation)
        return
    yield filled("likely_cause", explanation)
    yield filled("cause_share", f"{breakdown.cause_share:.0%}", f"{breakdown.slow.requests:,}")
    if breakdown.cause is Cause.MACHINE:  # it slows every stage
        return
    yield filled("dominant_stage", word(_name("stage", breakdown.dominant_stage, breakdown)))
    if breakdown.is_knock_on:
        yield word("knock_on")


def _name(kind: str, part: Stage | Cause, breakdown: LatencyBreakdown) -> str:
    """Return the key of the words for a stage or a cause."""
    is_system = breakdown.is_own_system and part in (Stage.UNREPORTED, Cause.UNREPORTED)
    return "in_own_system" if is_system else f"{kind}_{part}"


def cause_table(breakdown: LatencyBreakdown) -> Table:
    """The mean time and share of each cause among the slowest tenth, with the queues it causes."""
    total_ms = sum(breakdown.causes_ms.values()) or 1.0
    shares = [ms / total_ms for ms in breakdown.causes_ms.values()]
    shares[:1] = [breakdown.cause_share] if shares else []  # rounded as in the sentence
    slow = filled("slow_requests", f"{breakdown.slow.requests:,}")
    return [
        (word("cause_heading"), slow, word("share_heading")),
        *(
            (word(_name("cause", cause, breakdown)), _format_ms(ms), same(f"{share:.0%}"))
            for (cause, ms), share in zip(breakdown.causes_ms.items(), shares, strict=True)
            if share >= _LEAST_SHARE
        ),
    ]


def describe_usage(usage: Usage) -> BilingualText:
    """Say in one line who used the processors, and add a warning for each method that blocked."""
    parts = [filled("usage_generator", f"{usage.generator_cores:.2f}", f"{usage.max_lag_ms:,.0f}")]
    if usage.busy_share is not None and usage.others_share is not None:
        shares = f"{usage.busy_share:.0%}", f"{usage.others_share:.0%}"
        parts.append(filled("usage_machine", usage.cores, *shares))
    if usage.quota_cores:
        parts.append(
            filled("usage_quota", f"{usage.quota_cores:g}", f"{usage.throttled_share:.0%}")
        )
    lines = [BilingualText("; ".join(e.en for e in parts), "。".join(e.ja for e in parts))]
    lines += [
        filled("usage_blocked", name, f"{ms:,.0f}")
        for name, ms in usage.blocked_ms.items()
        if not name.startswith(SCENARIO)  # which the result's warnings name
    ]
    if usage.queued_ms:
        lines.append(filled("usage_queued", f"{usage.queued_ms:,.0f}"))
    return BilingualText(".\n".join(e.en for e in lines), "。\n".join(e.ja for e in lines))


def stage_table(breakdown: LatencyBreakdown) -> Table:
    """The mean time per stage, of all requests and of the slowest tenth."""
    groups = breakdown.overall, breakdown.slow
    rows = [
        (_name("stage", stage, breakdown), [each.stages_ms.get(stage, 0.0) for each in groups])
        for stage in breakdown.stages
        if stage not in (Stage.UNREPORTED, Stage.CONNECTING)
        or breakdown.overall.stages_ms.get(stage)
    ]
    rows.append(("stage_total", [each.latency_ms for each in groups]))
    if breakdown.overall.fsync_ms is not None:
        rows.append(("stage_fsync", [each.fsync_ms for each in groups]))
        rows.append(("stage_replication", [each.replication_ms for each in groups]))
    headings = (
        word("stage_heading"),
        filled("all_requests", f"{breakdown.overall.requests:,}"),
        filled("slow_requests", f"{breakdown.slow.requests:,}"),
    )
    return [headings, *((word(name), *map(_format_ms, values)) for name, values in rows)]


def request_table(breakdown: LatencyBreakdown, *, causes: bool = True) -> Table:
    """Build the table of slow requests, one row each, with or without their causes."""
    left_out = {"cause"} if not causes else set()
    if breakdown.is_own_system:
        left_out.add("node")
    headings = (*_REQUEST_HEADINGS, "utc" if breakdown.is_own_system else "clock")
    rows = [[word(f"request_{each}") for each in headings]]
    rows += [_request_row(request, breakdown) for request in breakdown.slowest]
    shown = [
        [cell for name, cell in zip(headings, row, strict=True) if name not in left_out]
        for row in rows
    ]
    return add_row_columns(shown, breakdown.slowest)


def format_table(table: Table, translate: Callable[[str, str], str]) -> Iterator[str]:
    """Yield a table's rows as text with aligned columns."""
    rows = [[translate(cell.en, cell.ja) for cell in row] for row in table]
    return align_columns(rows, indent="  ", right=True)


def as_text(
    breakdown: LatencyBreakdown,
    translate: Callable[[str, str], str] = lambda en, ja: en,
    *,
    causes: bool = True,
) -> str:
    """Format a latency breakdown as text for a console or a CI log, with or without causes."""
    listed = replace(breakdown, slowest=breakdown.slowest[:_LISTED_IN_TEXT])
    diagnosis = [translate(each.en, each.ja) for each in findings(breakdown)]
    return "\n".join(
        (
            *((*diagnosis, *format_table(cause_table(breakdown), translate), "") if causes else ()),
            *format_table(stage_table(breakdown), translate),
            "",
            translate(word("slowest").en, word("slowest").ja) + ":",
            *format_table(request_table(listed, causes=causes), translate),
        )
    )


def _request_row(request: SlowRequest, breakdown: LatencyBreakdown) -> list[BilingualText]:
    """Format one slow request as the cells of a table row."""
    clock = "–"
    if request.unix_ms is not None and breakdown.is_own_system:
        clock = format_utc(request.unix_ms)[11:19]
    elif request.unix_ms is not None:
        clock = format_jst(request.unix_ms, "%H:%M:%S")
    attempts = str(request.attempts)
    return [
        same(request.key or "–"),
        same(f"{request.latency_ms:,.0f} ms"),
        same(f"{request.wait_ms:,.0f} ms"),
        filled("with_hedges", attempts, request.hedges) if request.hedges else same(attempts),
        same(request.node or "–"),
        word(_name("cause", request.cause, breakdown)),
        same(f"{request.at_s:,.2f} s"),
        same(clock),
    ]


def _format_ms(value: float | None) -> BilingualText:
    """Format milliseconds as bilingual text, or "not reported" for None."""
    return word("not_reported") if value is None else same(f"{value:,.1f} ms")
