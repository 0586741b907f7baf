"""The limits of a run: a drill file's `thresholds`, or the options of a load test."""

from typing import Annotated, Final

import msgspec

from deploy.inputs import schema
from loadtest.evidence.payments import MAX_ERROR_PERCENT
from loadtest.verdicts.metrics import LATENCIES, SHARED_LIMITS, Metric
from loadtest.verdicts.type_limits import (
    TypeLimits,
    parse_type_limits,
)

_Percent = Annotated[float, msgspec.Meta(ge=0, le=100)]

NEED_NO_STEP: Final = frozenset(
    {
        *SHARED_LIMITS,
        *("longest_gap_ms", "rto_s", "longest_wait_ms", "p99_ms", "steady_p50_ms"),
        *("failed", "unserved", "refused_percent", "undecided_percent"),
        *("max_backlog_ms", "new_leader", "acquirer_p99_ms"),
    }
)
"""The limits of a drill file that have a meaning without a fault or a step, as in a load test."""

OF_CLUSTERS: Final = frozenset(
    {"max_declined_percent", "undecided_percent", "new_leader", "acquirer_p99_ms"}
)
"""Those of them that need a Kessai cluster. On a user's own system, a decline is a refusal."""

OF_LOAD_TESTS: Final = {
    "min_rate": "is for a ramp; a drill must reach `load.rate`",
    "max_regression_percent": "is for a load test with a baseline",
    "require_healthy": "is for a load test; in a drill, use the step `whole`",
}
"""The limits that have no meaning in a drill, with the reason."""


class Thresholds(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Pass criteria in addition to the checkers. A metric's default applies where none is given.

    `scale_thresholds` resolves the `built_in_` limits before a run.
    """

    longest_gap_ms: float | None = None
    """Maximum downtime (RTO). An outage that [lasts until its repair](verdicts.md#repairs) misses
    it. You can also write it as `max_downtime_ms` or `rto_s`."""
    longest_wait_ms: float | None = None
    """Maximum latency from the first fault to the last steady state. Without a fault, the whole run
    counts."""
    p99_ms: float | None = None
    """Maximum p99 latency, measured from each payment's scheduled start."""
    failed: int | None = None
    """Maximum number of requests that had no final response by their deadline of 10 s."""
    unserved: int | None = None
    """Maximum number of requests that were never sent or never got a response. It replaces
    the default of `max_unsent`."""
    new_leader: bool | None = None
    """With `true`, the epoch must change, as it does with a new leader. With `false`, it must not
    change."""
    resumed_ms: float | None = None
    """Maximum time from the first `heal` until a payment completes. Use it instead of a downtime
    limit to test a restart."""
    services: int | None = None
    """Minimum number of the 7 services that every `services` step must find available."""
    refused_percent: _Percent | None = None
    """Maximum percentage of requests that were refused with an error. Declines and [intended
    refusals](verdicts.md#errors) do not count."""
    goodput_percent: _Percent | None = None
    """Minimum goodput in every [`overload` step](drills.md#overload), as a percentage of the
    peak."""
    recovery_ms: float | None = None
    """Maximum time that the cluster takes to recover after each `overload` step."""
    leader_changes: int | None = None
    """Maximum number of new epochs that start during an `overload` step."""
    p50_ratio: Annotated[float, msgspec.Meta(gt=0)] | None = None
    """Maximum p50 latency during the first fault, as a multiple of p50 before it. It is measured
    from `p50_after_ms` after the fault until its repair."""
    p50_after_ms: Annotated[float, msgspec.Meta(ge=0)] = 3000.0
    """How long after the first fault the measurement for `p50_ratio` begins."""
    out_at_acquirers: int | None = None
    """With acquirers: minimum number of payments that were waiting for an acquirer when the first
    fault struck."""
    failover_declines: int | None = None
    """With acquirers: maximum number of payments that were declined because of a failover."""
    acquirer_p99_ms: float | None = None
    """With acquirers: maximum p99 latency of each acquirer's payments."""
    healthy_p99_ratio: Annotated[float, msgspec.Meta(gt=0)] | None = None
    """With acquirers: maximum p99 latency during the faults, as a multiple of p99 before them. It
    applies to each acquirer that had no fault."""
    approval_gap_ms: float | None = None
    """With acquirers: the longest time that any acquirer may go without an approval while the
    faults last."""
    steady_p50_ms: float | None = None
    """Maximum p50 latency from the first steady state to the first fault."""
    undecided_percent: _Percent | None = None
    """With acquirers: maximum percentage of requests that were declined with code 68 or 91."""
    strict: bool = False
    """Whether a missed threshold fails the drill even if [a slow
    machine](verdicts.md#a-slow-machine) explains it, as with `--strict`."""
    built_in_gap_ms: float | None = None
    """Like `max_downtime_ms`, but checked only on an [unchanged built-in
    topology](drill-files.md#built-in-time-limits)."""
    built_in_p50_ms: float | None = None
    """Like `steady_p50_ms`, but checked only on an unchanged built-in topology."""
    max_downtime_ms: Annotated[float, msgspec.Meta(ge=0)] | msgspec.UnsetType = msgspec.UNSET
    """Maximum downtime (RTO). It is another name for `longest_gap_ms`."""
    rto_s: Annotated[float, msgspec.Meta(ge=0)] | msgspec.UnsetType = msgspec.UNSET
    """The same limit as `max_downtime_ms`, in seconds."""
    max_p50_ms: float | None = None
    """Maximum p50 latency."""
    max_p95_ms: float | None = None
    """Maximum p95 latency."""
    max_p99_ms: Annotated[float, msgspec.Meta(ge=0)] | msgspec.UnsetType = msgspec.UNSET
    """Maximum p99 latency. It is another name for `p99_ms`."""
    max_wait_ms: Annotated[float, msgspec.Meta(ge=0)] | msgspec.UnsetType = msgspec.UNSET
    """Maximum latency. It is another name for `longest_wait_ms`."""
    max_error_percent: _Percent | None = None
    """Maximum percentage of requests that were [errors](verdicts.md#errors). It also replaces the
    defaults of `max_unknown` and `max_unsent`. Default: 1."""
    max_unknown: int | None = None
    """Maximum number of requests whose outcome is still unknown at the end. The checkers need every
    outcome, so a drill with any such request is at best INCONCLUSIVE. Default: 0."""
    max_refused: int | None = None
    """Maximum number of refused requests."""
    max_refused_percent: _Percent | msgspec.UnsetType = msgspec.UNSET
    """Maximum percentage of refused requests. It is another name for `refused_percent`."""
    max_unsent: int | None = None
    """Maximum number of requests that were never sent. Default: 0."""
    max_declined_percent: _Percent | None = None
    """On a cluster: maximum percentage of the completed payments that were declined. With it, a
    decline is no error."""
    max_backlog_ms: float | None = None
    """Maximum time until a [backlog](verdicts.md#backlog) has cleared."""
    by_type: TypeLimits | None = None
    """[Limits on one type of request](verdicts.md#limits-on-one-type-of-request), such as
    `by_type.refund.max_p99_ms = 300`."""
    at_peak: bool = False
    """Whether the limits on latency and errors apply to each peak that a step `carries`
    [holds](capacity.md#limits-at-the-peak), instead of the whole run."""
    min_rate: float | None = None
    max_regression_percent: float | None = None
    require_healthy: bool = False

    def __post_init__(self) -> None:
        schema.move_alias(self, "max_downtime_ms", "longest_gap_ms")
        schema.move_alias(self, "rto_s", "longest_gap_ms", divisor=0.001)
        schema.move_alias(self, "max_p99_ms", "p99_ms")
        schema.move_alias(self, "max_wait_ms", "longest_wait_ms")
        schema.move_alias(self, "max_refused_percent", "refused_percent")
        if self.by_type:
            entries = (
                (selector, name, limit)
                for selector, limits in self.by_type.items()
                for name, limit in limits.items()
            )
            msgspec.structs.force_setattr(self, "by_type", parse_type_limits(entries))

    @property
    def given_limits(self) -> dict[Metric, float]:
        """The limits that the run sets on its `Figures`."""
        limits = {}
        for metric in Metric:
            field = metric.definition.field or metric.definition.limit_name
            if field and metric.definition.read and getattr(self, field) is not None:
                limits[metric] = getattr(self, field)
        return limits

    @property
    def peak_latency_limits_ms(self) -> dict[Metric, float]:
        """The tightest of each limit on latency at a peak, whether on all requests or on a type."""
        given = [*self.given_limits.items()]
        for named in (self.by_type or {}).values():
            given += [(SHARED_LIMITS[name], limit) for name, limit in named.items()]
        tightest_last = sorted(given, key=lambda pair: pair[1], reverse=True)
        return {metric: ms for metric, ms in tightest_last if self.at_peak and metric in LATENCIES}

    def allowed_refused_percent(self, requests: int) -> float:
        """Return the percentage of these requests that may be refused within every limit."""
        of_count = None if self.max_refused is None else 100 * self.max_refused / max(1, requests)
        limits = self.refused_percent, self.max_error_percent, of_count
        return min((limit for limit in limits if limit is not None), default=MAX_ERROR_PERCENT)

    @property
    def about_acquirers(self) -> tuple[str, ...]:
        """The keys that are set, of those that need a topology with acquirers."""
        keys = ("out_at_acquirers", "failover_declines", "acquirer_p99_ms", "healthy_p99_ratio")
        return tuple(key for key in (*keys, "approval_gap_ms") if getattr(self, key) is not None)


def join_type_names(table: dict[str, object]) -> dict[str, object]:
    """Return a file's thresholds, in which `by_type.credit.refund` names one type of request.

    TOML reads that spelling as a table within a table.
    """
    by_type = table.get("by_type")
    if not isinstance(by_type, dict):
        return table
    joined: dict[str, object] = {}
    for selector, entries in by_type.items():
        if not (isinstance(entries, dict) and entries):
            joined[selector] = entries
            continue
        limits = {}
        for name, entry in entries.items():
            if isinstance(entry, dict) and not name.startswith("max"):
                if f"{selector}.{name}" in by_type:
                    raise ValueError(f"by_type: {selector}.{name} is given twice; keep one")
                joined[f"{selector}.{name}"] = entry
            else:
                limits[name] = entry
        if limits:
            joined[selector] = limits
    return table | {"by_type": joined}
