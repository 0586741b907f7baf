"""The rules that differ between evidence formats, so that old evidence keeps its verdict."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from loadtest.client.history import History
from loadtest.evidence import format1, format2, metrics
from loadtest.evidence.metrics import Figures
from loadtest.verdicts.metrics import Metric


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """How one evidence format is measured and judged."""

    evidence_format: int
    measure: Callable[..., Figures]
    measure_resumption: Callable[[History, float | None], float | None]

    needs_payments: bool
    """Missing data, refusals and a run without approvals fail. Faults have latency figures."""

    has_early_checkers: bool
    """The checkers apply their rules from before format 3."""

    checks_halts: bool
    """A drill fails if a node halted without an injected cause."""

    names_limits: bool
    """A run says what limited it, and shows no miss that does not count."""

    excuses_crowding: bool
    """A miss on a full machine is inconclusive (`loadtest.evidence.interference`)."""

    is_read_from_disk: bool
    """A load test lists each checker's problems alphabetically, so it can be read in partitions."""

    is_unified: bool
    """Drills and load tests share defaults and precedence, and only measured delay excuses."""

    judges_customers: bool
    """On a user's own system, the downtime limit also bounds the outage of some customers."""

    needs_answered_retries: bool
    """A provoked retry without an answer leaves its situation without a result."""

    excuses_late_failover: bool
    """Measured delay can explain why an outage lasted until the repair."""

    judges_from_full_rate: bool
    """An outage counts once the rate was reached, even if a `steady` step then waits it out."""

    counts_every_customer: bool
    """A sale that was due, but never sent, is an affected customer."""

    has_request_figures: bool
    """A verdict has figures for each type of request, and that of a load test also over time."""

    judges_each_step: bool
    """Every limit on latency or errors decides a ramp's steps, which say what they missed."""

    spares_follow_up_sample: bool
    """The declines in Kessai's sample of refunds and captures are part of no outage."""

    has_peak_and_declines: bool
    """A load test has the figures of its peak, and each type of request counts its declines."""

    has_load_backlog: bool
    """A load test measures its backlog, as a drill does."""

    def has(self, metric: Metric) -> bool:
        """Whether evidence of this format has a metric."""
        return metric.definition.first_format <= self.evidence_format


def rules_of(evidence_format: int) -> Rules:
    """Return the rules with which evidence of a format was sealed."""
    measure = partial(metrics.measure, counts_pause=evidence_format < 6)
    return Rules(
        evidence_format=evidence_format,
        measure={1: format1.measure, 2: format2.measure}.get(evidence_format, measure),
        measure_resumption=format1.resumed if evidence_format == 1 else metrics.resumed,
        needs_payments=evidence_format >= 2,
        has_early_checkers=evidence_format < 3,
        checks_halts=evidence_format >= 5,
        names_limits=evidence_format >= 5,
        excuses_crowding=evidence_format == 5,
        is_read_from_disk=evidence_format >= 6,
        is_unified=evidence_format >= 6,
        judges_customers=evidence_format >= 8,
        needs_answered_retries=evidence_format >= 9,
        excuses_late_failover=evidence_format >= 9,
        counts_every_customer=evidence_format >= 9,
        judges_from_full_rate=evidence_format >= 9,
        has_request_figures=evidence_format >= 10,
        spares_follow_up_sample=evidence_format >= 11,
        judges_each_step=evidence_format >= 11,
        has_peak_and_declines=evidence_format >= 11,
        has_load_backlog=evidence_format >= 11,
    )
