"""A drill needs the audit of every in-sync replica."""

import pytest

from deploy.operations.audit import ClusterAudit
from loadtest.drills.drill import Thresholds
from loadtest.drills.verdict import compute_verdict, summarise_events
from loadtest.evidence.events import EventLog
from loadtest.evidence.ruling import Ruling
from loadtest.runs import collect
from tests.loadtest.drills.test_verdict import PASSED, figures


@pytest.mark.parametrize(("failures", "ruling"), [(1, Ruling.PASS), (9, Ruling.INCONCLUSIVE)])
def test_missing_replica_audit_is_retried_and_then_makes_the_drill_inconclusive(
    failures, ruling, monkeypatch
):
    silent = iter([{"a2": "timeout"}] * failures + [{}])
    monkeypatch.setattr(collect, "audit_cluster", lambda _: ClusterAudit(1, (), (), next(silent)))
    log = EventLog()
    collect.audit_all({}, log)
    assert (
        compute_verdict(Thresholds(), figures(), summarise_events(log.events), PASSED).ruling
        is ruling
    )
