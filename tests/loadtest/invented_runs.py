"""Builds a history from a list of requests, and judges it as a load test or as a drill."""

import random
import tomllib
from dataclasses import dataclass, field, replace
from unittest.mock import patch

import click
import msgspec

from loadtest.checkers import Finding, Verdict
from loadtest.cli.load_options import threshold_options
from loadtest.client.history import Header, Intent, Mark, Reply, Result, ResultRecord, gathered
from loadtest.client.request import Request, Type
from loadtest.client.services import Service
from loadtest.drills.definition.drill import from_plain
from loadtest.drills.verdict.baseline import Workload
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.evaluation import evaluate_folder, evaluate_run, prepare_run
from loadtest.drills.verdict.record import seal_load_test
from loadtest.drills.verdict.summary import summarise_events
from loadtest.evidence import bundle, events
from loadtest.evidence.ledger import Evidence
from loadtest.gate.unfinished import HISTORY
from loadtest.load.schedule import Profile
from loadtest.reports.load_plots import save_plots
from loadtest.verdicts.checks import Status

END_MS = 10_000
STEADY = Profile("steady", "", 10, 10, 100)
WORKLOAD = Workload("steady", 10, 10, 100, "")
MANIFEST = bundle.Manifest("load", "kessai load", "2027-01-01T00:00:00+09:00", 1, {})
NO_FAULT = (events.Steady(10, at_ms=0),)
FAULT = (
    *NO_FAULT,
    events.Injected(0, "kill", ("a1",), "leader", at_ms=2_000),
    events.Healed(0, "a1", at_ms=6_000),
    events.Steady(10, at_ms=END_MS),
)
_FINDINGS = tuple(Finding(e, "?", Verdict.PASS, 10) for e in ("lost_approval", "double_effect"))


@dataclass(frozen=True)
class Sent:
    """A request from a terminal of its own. The generator caused `late_ms` of its `wait_ms`.

    `request` and `record` have more fields for it and for its last result.
    Without a `result`, none was recorded.
    """

    due_ms: float
    wait_ms: float = 20
    name: str = "credit sale"
    result: Result | None = Result.OK
    response_code: str = "00"
    has_timed_out: bool = False
    is_repeat: bool = False
    late_ms: float = 0
    log_index: int = 0
    record: dict = field(default_factory=dict)
    request: dict = field(default_factory=dict)


def sales(changed=(), **changes):
    """Return 100 quick sales, one every 100 ms, with `changes` to those whose number is given."""
    return [Sent(100 * n, **changes) if n in changed else Sent(100 * n) for n in range(100)]


def with_refunds(**changes):
    """Return 95 quick sales, and 5 refunds with these changes."""
    return sales(range(5, 100, 20), name="credit refund", **changes)


def draw_requests(seed):
    """Return requests of several types, with every outcome. Some precede the load."""
    draw = random.Random(seed)
    names = "credit sale", "credit refund", "e_money sale", "e_money balance"
    results = [Result.DECLINED, Result.REFUSED, Result.REVERSED, Result.UNKNOWN, None]
    drawn = [
        Sent(
            due_ms=draw.randrange(END_MS),
            wait_ms=1.5 + int(draw.expovariate(1 / 300)),
            name=draw.choice(names),
            result=draw.choice(results + [Result.OK] * 10),
            response_code=draw.choice(["51", "91"]),
            has_timed_out=draw.random() < 0.1,
            is_repeat=draw.random() < 0.1,
        )
        for _ in range(draw.choice([4, 40, 300]))
    ]
    return [Sent(-500, name="e_money balance"), *drawn]


def list_lines(requests, extra=()):
    lines = [Header("run", 1, 0.0), Mark("load began", 0), Mark("arrivals stopped", END_MS), *extra]
    for number, sent in enumerate(requests):
        lines += _list_call(number, sent)
    return lines


def _list_call(number, sent):
    service, kind = sent.name.upper().split()
    terminal = f"T{number}"
    request = Request(
        "M", terminal, 1, 1, service=Service[service], type=Type[kind], **sent.request
    )
    call_id, key, sent_ms = f"{terminal}/1", request.key, sent.due_ms + sent.late_ms
    times_ms = sent.due_ms, sent_ms, sent.due_ms + sent.wait_ms
    yield Intent(call_id, key, sent.due_ms, sent_ms, request, again=sent.is_repeat)
    if sent.result is None:
        return
    if sent.has_timed_out or sent.result is Result.REVERSED:
        yield ResultRecord(call_id, key, Result.UNKNOWN, *times_ms[:2], times_ms[2] - 1, 1, "")
    if sent.result is Result.REVERSED:
        undo = Request("M", terminal, 1, 2, service=1, type=Type.REVERSAL, original_key=key)
        yield Intent(f"{call_id}/reversal", undo.key, *times_ms[:2], undo, instead_of=call_id)
        yield ResultRecord(f"{call_id}/reversal", undo.key, Result.OK, *times_ms, 1, "")
        return
    reply = Reply(key, 1, sent.response_code, "", "", 0, None, 0, sent.log_index, "")
    details = {"resolved": "same key" if sent.has_timed_out else "", **sent.record}
    yield ResultRecord(call_id, key, sent.result, *times_ms, 1, "", reply, **details)


def write_history(folder, requests, extra=()):
    folder.mkdir(exist_ok=True)
    (folder / HISTORY).write_bytes(msgspec.json.Encoder().encode_lines(list_lines(requests, extra)))


def parse_options(*options):
    """Return the limits that `kessai load` takes from these options."""
    parsed = []

    @click.command
    @threshold_options
    def load(limits):
        parsed.append(limits)

    load.main(list(options), standalone_mode=False)
    return parsed[0]


def judge_load(folder, requests, *options, extra=(), **criteria):
    """Seal a load test in the folder, and return its result."""
    write_history(folder, requests, extra)
    wanted = replace(Criteria(WORKLOAD, STEADY, parse_options(*options), verify=False), **criteria)
    result = evaluate_folder(folder, wanted, is_sealing=True, save_plots=save_plots)
    seal_load_test(folder, wanted, result, MANIFEST)
    return result


def judge_history(history, thresholds, acquirers=(), profile=STEADY, baseline=None):
    """Return the result of a load test in memory, whose money is not checked."""
    criteria = Criteria(WORKLOAD, profile, thresholds, verify=False, baseline=baseline)
    evidence, summary = Evidence(history, (), (), acquirers=acquirers), summarise_events(())
    return evaluate_run(
        prepare_run(thresholds, summary, evidence, criteria=criteria, has_books=False)
    )


def parse_drill(thresholds):
    """Return a drill with this TOML as its thresholds."""
    steps = [{"do": "steady", "for_s": 1}]
    return from_plain({"title": "t", "steps": steps, "thresholds": tomllib.loads(thresholds)})


def judge_drill(requests, thresholds="", *, extra=(), logged=NO_FAULT):
    """Return the verdict of a drill in whose ledgers the checkers find nothing."""
    return _judge_checked(list_lines(requests, extra), parse_drill(thresholds).thresholds, logged)


def judge_checked_load(requests, *options, extra=()):
    """Return the result of a load test in whose ledgers the checkers find nothing."""
    criteria = Criteria(WORKLOAD, STEADY, parse_options(*options))
    return _judge_checked(list_lines(requests, extra), criteria.thresholds, (), criteria)


def _judge_checked(lines, thresholds, logged, criteria=None):
    evidence, summary = Evidence(gathered(lines), (), ()), summarise_events(logged)
    with patch("loadtest.drills.verdict.measurement.run_checkers", return_value=_FINDINGS):
        return evaluate_run(prepare_run(thresholds, summary, evidence, logged, criteria=criteria))


def list_misses(result):
    """Return the metric and the subject of each missed check."""
    return [check.key for check in result.measured_checks if check.status is Status.MISSED]
