"""The figures by type and over time agree with a naive count, and are sealed."""

import json
from dataclasses import asdict

import pytest

from loadtest.client import history_file
from loadtest.client.history import Result, Unsent, gathered
from loadtest.client.scratch.disk import DiskScratch
from loadtest.drills.verdict.verify import verify
from loadtest.evidence import bundle
from loadtest.evidence.metrics import measure
from loadtest.verdicts.metrics import PERCENTILES, Metric, error_percent
from loadtest.verdicts.request_figures import add_up, measure_by_type, measure_over_time
from tests.loadtest.invented_runs import (
    END_MS,
    draw_requests,
    judge_load,
    list_lines,
    with_refunds,
    write_history,
)
from tests.loadtest.sample_drill import write_sample_drill

COMPLETED = Result.OK, Result.DECLINED


@pytest.fixture(
    params=[(seed, place) for seed in range(6) for place in ("memory", "disk")], ids=str
)
def drawn(request, tmp_path):
    """Return the requests of a random load, and its history."""
    seed, place = request.param
    requests, unsent = draw_requests(seed), [Unsent("T0", seed)]
    if place == "disk":
        write_history(tmp_path, requests, unsent)
        history = history_file.scan(tmp_path, DiskScratch(tmp_path, 800, block_rows=16))
    else:
        history = gathered(list_lines(requests, unsent))
    return [sent for sent in requests if sent.due_ms >= 0], history


def is_error(sent):
    return sent.has_timed_out or sent.result is not Result.OK


def is_undecided(sent):
    return sent.result is Result.DECLINED and sent.response_code == "91"


def count_served(requests, from_ms, until_ms):
    served = [sent for sent in requests if sent.result in COMPLETED and not is_undecided(sent)]
    return sum(from_ms <= sent.due_ms + sent.wait_ms < until_ms for sent in served)


def find_percentiles(requests):
    waited = (*COMPLETED, Result.REVERSED)
    waits = sorted(
        sent.wait_ms for sent in requests if sent.result in waited and not sent.is_repeat
    )
    if not waits:
        return {}
    return {metric: waits[int(share * len(waits))] for metric, share in PERCENTILES.items()}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("from_ms", [0, 2_000])
def test_figures_by_type_equal_a_naive_count(drawn, from_ms):
    requests, history = drawn
    by_type = measure_by_type(history, measure(history, from_ms), from_ms)
    assert list(by_type) == sorted({sent.name for sent in requests})
    length_s = (END_MS - from_ms) / 1000
    for name, figures in by_type.items():
        own = [sent for sent in requests if sent.name == name]
        steady = [sent for sent in own if sent.due_ms >= from_ms]
        timed = [e for e in steady if not e.is_repeat and e.result not in (Result.REFUSED, None)]
        latency = {}
        if any(sent.result in COMPLETED for sent in timed):
            latency = find_percentiles(timed) | {Metric.MAX_LATENCY: max(e.wait_ms for e in timed)}
        assert asdict(figures) == {
            "requests": len(own),
            "errors": sum(map(is_error, own)),
            "refused": sum(sent.result is Result.REFUSED for sent in own),
            "unknown": sum(sent.result in (Result.UNKNOWN, None) for sent in own),
            "undecided": sum(map(is_undecided, own)),
            "offered_per_s": pytest.approx(len(steady) / length_s),
            "served_per_s": pytest.approx(count_served(own, from_ms, END_MS) / length_s),
            "latency": latency,
            "answered": sum(sent.result in COMPLETED for sent in own),
            "declined": sum(sent.result is Result.DECLINED for sent in own),
        }


def test_figures_over_time_equal_a_naive_count(drawn):
    requests, history = drawn
    intervals = measure_over_time(history, measure(history))
    assert len(intervals) == 10
    for second, interval in enumerate(intervals):
        due = [sent for sent in requests if sent.due_ms // 1000 == second]
        assert asdict(interval) == {
            "from_s": second,
            "until_s": second + 1,
            "offered_per_s": len(due),
            "served_per_s": count_served(requests, 1000 * second, 1000 * second + 1000),
            "errors_per_s": sum(map(is_error, due)),
            "latency": find_percentiles(sent for sent in due if "balance" not in sent.name),
        }


def test_types_add_up_to_the_figures_of_the_run(drawn):
    _, history = drawn
    figures = measure(history)
    by_type = measure_by_type(history, figures)
    total = add_up(by_type, figures)
    assert sum(part.requests for part in by_type.values()) + figures.unsent == figures.slots
    assert total.read(Metric.ERROR_PERCENT) == pytest.approx(error_percent(figures))
    for name in ("refused", "unknown", "undecided"):
        assert sum(getattr(part, name) for part in by_type.values()) == getattr(total, name)


def forge(folder, path, value):
    """Change one value of a verdict, or delete it if `value` is None, and seal the folder again."""
    file = folder / "verdict.json"
    table = verdict = json.loads(file.read_text())
    for key in path[:-1]:
        table = table[key]
    if value is None:
        del table[path[-1]]
    else:
        table[path[-1]] = value
    file.write_text(json.dumps(verdict))
    bundle.seal(folder, bundle.read_manifest(folder))


TYPE_FORGERIES = [
    (["by_type"], None),
    (["by_type", "credit sale"], None),
    (["by_type", "credit sale", "requests"], 9999),
    (["by_type", "credit sale", "latency", "p99_ms"], 1),
    (["by_type", "credit sale", "latency", "p99_ms"], None),
]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("path", "value"),
    [
        *TYPE_FORGERIES,
        (["total"], None),
        (["total", "served_per_s"], 500),
        (["over_time"], None),
        (["over_time", -1], None),
        (["over_time", 0, "latency", "p95_ms"], 1),
        (["measured_checks", -1, "value"], 1),
    ],
    ids=str,
)
def test_verify_rejects_a_forged_figure_of_a_load_test(tmp_path, path, value):
    judge_load(tmp_path, with_refunds(), "--limit=refund.max_p99_ms=300")
    assert verify(tmp_path).holds
    forge(tmp_path, path, value)
    found = verify(tmp_path)
    assert found.differences
    assert not found.holds


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("path", "value"),
    [*TYPE_FORGERIES, (["backlog"], None), (["backlog", "longest_ms"], 1)],
    ids=str,
)
def test_verify_rejects_a_forged_figure_of_a_drill(tmp_path, path, value):
    assert verify(write_sample_drill(tmp_path)).holds
    forge(tmp_path, path, value)
    found = verify(tmp_path)
    assert found.differences
    assert not found.holds
