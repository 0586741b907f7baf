"""A drill needs the audit of every in-sync replica."""

import pytest

from deploy.operations.audit import ClusterAudit
from kessai_client.endpoints import Directory
from loadtest.client.history import Result
from loadtest.client.history_file import Recorder
from loadtest.drills.definition.drill import Thresholds
from loadtest.drills.verdict.checks import Measurements
from loadtest.drills.verdict.result import compute_verdict, summarise_events
from loadtest.evidence.events import EventLog
from loadtest.evidence.ruling import Ruling
from loadtest.runs import collect
from tests.loadtest.drills.test_verdict import PASSED, figures, history_of, result_at


@pytest.mark.parametrize(("failures", "ruling"), [(1, Ruling.PASS), (9, Ruling.INCONCLUSIVE)])
def test_missing_replica_audit_is_retried_and_then_makes_the_drill_inconclusive(
    failures, ruling, monkeypatch
):
    silent = iter([{"a2": "timeout"}] * failures + [{}])
    monkeypatch.setattr(collect, "audit_cluster", lambda _: ClusterAudit(1, (), (), next(silent)))
    log = EventLog()
    collect.audit_all({}, log)
    measured = Measurements(figures(), summarise_events(log.events), PASSED)
    assert compute_verdict(Thresholds(), measured).ruling is ruling


@pytest.mark.parametrize(("result", "expected"), [(Result.OK, 100), (Result.UNKNOWN, 32)])
def test_retries_after_the_load_stop_if_the_cluster_answers_none(
    tmp_path, monkeypatch, result, expected
):
    retried = []

    def answer(calls, nodes, within_ms):
        retried.extend(calls)
        for call in calls:
            call.last = result_at(0, 2_000, result)

    with Recorder(tmp_path / "history-load.ndjson") as history:
        for intent in history_of(requests=100).intents:
            history.write(intent)
    monkeypatch.setattr(collect, "run_calls", answer)
    monkeypatch.setattr(collect, "directory", lambda _: Directory(("127.0.0.1:1",)))
    collect.resolve(tmp_path, None, 1)
    assert len(retried) == expected
