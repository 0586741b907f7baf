"""Compares a load test with an earlier run of the same workload."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from deploy.inputs import files
from deploy.inputs.values import InputError
from loadtest.evidence.metrics import Figures
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.thresholds import is_at_least
from loadtest.evidence.usage import REMEDIES, Limit
from loadtest.load.verdict import Check, at_most, declined_percent, error_percent
from loadtest.runs.seal import VERDICT

DEFAULT_REGRESSION_PERCENT: Final = 20.0
_LATENCY_NOISE_MS: Final = 5.0
_ERROR_NOISE_PERCENT: Final = 0.1
_DECLINE_NOISE_PERCENT: Final = 1.0
_MAX_BYTES: Final = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Workload:
    """What two runs must share to be comparable. `traffic` is a digest of mix and rate curve."""

    profile: str
    rate: float
    duration_s: float
    terminals: int
    traffic: str


@dataclass(frozen=True, slots=True)
class Baseline:
    """The part of an earlier run's result that is compared."""

    workload: Workload
    figures: Figures
    sustained_rate: float | None = None
    interrupted: bool = False
    ruling: Ruling = Ruling.PASS
    limited_by: Limit | None = None


def read_baseline(path: Path, workload: Workload) -> Baseline:
    """Read a baseline run's directory or `--json` output.

    Raises `InputError` unless it is comparable.
    It must have passed: the figures of a failed run would make a bad result the standard.
    """
    text = files.read_text(path / VERDICT if path.is_dir() else path, _MAX_BYTES)
    try:
        baseline = msgspec.json.decode(text, type=Baseline)
    except (msgspec.MsgspecError, RecursionError) as problem:
        raise InputError(f"{path}: is not a result of `kessai load`: {problem}") from problem
    if baseline.interrupted:
        raise InputError(f"{path}: an interrupted run cannot be a baseline")
    if not baseline.figures.payments_approved or baseline.sustained_rate == 0:
        raise InputError(f"{path}: a run that served no load cannot be a baseline")
    if changes := _describe_changes(baseline.workload, workload):
        raise InputError(f"{path}: the baseline has another workload: {'; '.join(changes)}")
    if baseline.ruling is not Ruling.PASS:
        raise InputError(
            f"{path}: the verdict of this run was {baseline.ruling.upper()}; "
            "only a run that passed can be a baseline"
        )
    if baseline.limited_by:
        raise InputError(
            f"{path}: the rate of this ramp is only a lower bound, which would hide a regression "
            f"({REMEDIES[baseline.limited_by][0]}). To require that rate, use --min-rate"
        )
    return baseline


def _describe_changes(before: Workload, current: Workload) -> list[str]:
    """Describe how the workload differs from the baseline's, naming the options involved."""
    changes = []
    if before.profile != current.profile:
        changes.append(f"profile was {before.profile}, is {current.profile}")
    replay = before.profile == current.profile == "replay"  # its rate follows from its speed
    if before.rate != current.rate and not (replay and before.duration_s != current.duration_s):
        changes.append(f"--rate was {before.rate:g}, is {current.rate:g}")
    if before.duration_s != current.duration_s:
        lengths = f"was {before.duration_s:g} s, is {current.duration_s:g} s"
        from_file = current.profile in ("replay", "table")
        changes.append(
            f"the file's run time {lengths} (check --speed)"
            if from_file
            else f"--duration {lengths}"
        )
    if before.terminals != current.terminals:
        changes.append(f"--terminals was {before.terminals}, is {current.terminals}")
    if before.traffic != current.traffic:
        changes.append("its mix, replay, rates or --pattern differ")
    return changes


def compare(
    baseline: Baseline, figures: Figures, sustained_rate: float | None, percent: float | None
) -> Iterator[Check]:
    """Check that no metric is more than `percent` worse than in the baseline run.

    Ramps compare their sustained rate.
    """
    share = (DEFAULT_REGRESSION_PERCENT if percent is None else percent) / 100
    then = baseline.figures
    if baseline.sustained_rate is not None:
        yield _check_rate_not_lower(
            "sustained rate", sustained_rate or 0, baseline.sustained_rate, share
        )
        return
    yield _check_rate_not_lower("throughput", figures.payments_per_s, then.payments_per_s, share)
    if not figures.payments:
        return
    for name, value, before, noise, unit in (
        ("p50", figures.p50_ms, then.p50_ms, _LATENCY_NOISE_MS, " ms"),
        ("p95", figures.p95_ms, then.p95_ms, _LATENCY_NOISE_MS, " ms"),
        ("p99", figures.p99_ms, then.p99_ms, _LATENCY_NOISE_MS, " ms"),
        ("error rate", error_percent(figures), error_percent(then), _ERROR_NOISE_PERCENT, "%"),
        (
            "declined",
            declined_percent(figures),
            declined_percent(then),
            _DECLINE_NOISE_PERCENT,
            "%",
        ),
    ):
        limit = round(before + max(noise, before * share), 2)
        checked = at_most(f"{name} against the baseline", value, limit, unit)
        yield Check(checked.ruling, f"{checked.text} (was {before:,.2f}{unit})")


def _check_rate_not_lower(name: str, value: float, before: float, share: float) -> Check:
    """Check that a load test's rate is at most the fraction `share` below the baseline run's."""
    minimum = max(0, before * (1 - share))
    return Check(
        Ruling.PASS if is_at_least(value or None, minimum) else Ruling.FAIL,
        f"{name} against the baseline: {value:,.1f}/s, minimum {minimum:,.1f}/s "
        f"(was {before:,.1f}/s)",
    )
