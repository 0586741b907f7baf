"""Limits on one type of request, from the command line and from a drill file."""

import random

import click
import msgspec
import pytest

from kessai_client.records import Exchange
from loadtest.client.history import GeneratorSample, Intent, Result, ResultRecord
from loadtest.client.request import Request
from loadtest.client.services import label
from loadtest.drills.control.survey import service_probes
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.ruling import Ruling
from loadtest.reports.load_text import conclude_load_test
from loadtest.reports.request_tables import type_table
from loadtest.reports.verdict_text import describe_verdict
from loadtest.verdicts.metrics import SHARED_LIMITS, Metric, Trait
from node.ledger.services import PAIRS
from tests.loadtest.invented_runs import (
    judge_drill,
    judge_load,
    list_misses,
    parse_drill,
    parse_options,
    sales,
    with_refunds,
)

NAMES = [name for name, metric in SHARED_LIMITS.items() if metric.has(Trait.BY_TYPE)]


@pytest.fixture(params=["load", "drill"])
def judge(request, tmp_path):
    """Judge requests by one limit on a type. The whole run may have 10% errors."""

    def judge(requests, limit):
        if request.param == "drill":
            return judge_drill(requests, f"max_error_percent = 10\nby_type.{limit}")
        result = judge_load(tmp_path, requests, "--max-error-percent=10", "--limit", limit)
        assert verify(tmp_path).holds
        return result

    return judge


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("name", "changes", "value"),
    [
        *((name, {"wait_ms": 400}, 400) for name in NAMES if name.endswith("_ms")),
        ("max_error_percent", {"has_timed_out": True}, 100),
        ("max_refused", {"result": Result.REFUSED}, 5),
        ("max_refused_percent", {"result": Result.REFUSED}, 100),
        ("max_unknown", {"result": Result.UNKNOWN}, 5),
        ("max_declined_percent", {"result": Result.DECLINED, "response_code": "51"}, 100),
    ],
)
def test_limit_judges_only_its_own_type(judge, name, changes, value):
    requests = with_refunds(**changes)
    assert list_misses(judge(requests, f"refund.{name}={value}")) == []
    assert list_misses(judge(requests, f"sale.{name}={value - 1}")) == []
    missed = judge(requests, f"refund.{name}={value - 1}")
    assert (missed.ruling, list_misses(missed)) == (Ruling.FAIL, [(SHARED_LIMITS[name], "refund")])


def test_dot_between_a_service_and_its_type_names_that_type():
    drill = parse_drill("by_type.credit.refund.max_p99_ms = 300\nby_type.credit.max_refused = 1")
    assert drill.thresholds.by_type == {
        "credit refund": {"max_p99_ms": 300},
        "credit": {"max_refused": 1},
    }


def test_service_is_measured_with_all_its_types_together(judge):
    requests = with_refunds(wait_ms=400)
    assert judge(requests, "credit.max_p50_ms=20").ruling is Ruling.PASS
    assert judge(requests, "credit.max_p99_ms=399").ruling is Ruling.FAIL


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("name", NAMES)
def test_type_that_was_never_sent_misses_its_limit(judge, name):
    assert list_misses(judge(sales(), f"refund.{name}=100")) == [(SHARED_LIMITS[name], "refund")]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("result", [Result.REFUSED, Result.REVERSED, Result.UNKNOWN, None])
def test_type_with_only_errors_misses_a_limit_on_latency(judge, result):
    judged = judge(with_refunds(result=result), "refund.max_p99_ms=9000")
    assert list_misses(judged) == [(Metric.P99, "refund")]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("result", [Result.REFUSED, Result.UNKNOWN])
def test_type_with_only_errors_misses_a_limit_on_declines(judge, result):
    judged = judge(with_refunds(result=result), "refund.max_declined_percent=100")
    assert list_misses(judged) == [(Metric.DECLINED_PERCENT, "refund")]


def test_row_of_a_type_shows_its_declines():
    verdict = judge_drill(with_refunds(result=Result.DECLINED, response_code="51"))
    heading, refunds, others = ([cell.en for cell in row] for row in type_table(verdict.by_type))
    column = heading.index("declined")
    assert (refunds[column], others[column]) == ("5 (100%)", "0")


def test_run_without_requests_misses_a_limit_on_errors(judge):
    assert (Metric.REFUSED, "sale") in list_misses(judge([], "sale.max_refused=0"))


def test_declines_without_an_acquirer_miss_a_limit_on_errors(judge):
    requests = with_refunds(result=Result.DECLINED, response_code="91")
    assert judge(requests, "refund.max_error_percent=50").ruling is Ruling.FAIL


def test_default_limits_of_the_whole_run_still_hold():
    verdict = judge_drill(with_refunds(result=Result.REFUSED), "by_type.refund.max_refused = 5")
    assert list_misses(verdict) == [(Metric.ERROR_PERCENT, "")]


@pytest.mark.parametrize(("late_ms", "ruling"), [(350, Ruling.INCONCLUSIVE), (250, Ruling.FAIL)])
def test_measured_delay_excuses_only_a_miss_that_it_explains(judge, late_ms, ruling):
    requests = with_refunds(wait_ms=400, late_ms=late_ms)
    assert judge(requests, "refund.max_p99_ms=100").ruling is ruling


def test_wait_for_a_thread_does_not_excuse_a_type_that_was_never_sent(tmp_path):
    requests = sales([5], wait_ms=1200, record={"exchange": Exchange(queued_ms=1100)})
    samples = [GeneratorSample(1000 * n, 0, 0.1, 1, queued_ms=1100) for n in range(1, 10)]
    result = judge_load(tmp_path, requests, "--limit=refund.max_p99_ms=300", extra=samples)
    assert list_misses(result) == [(Metric.P99, "refund")], result.reason


def test_any_spelling_gives_the_same_limit_as_an_option_and_in_toml():
    draw = random.Random(1)
    for service, kind in sorted(PAIRS):
        full = label(Request("M", "T", 1, 1, service=service, type=kind)).lower()
        selector = draw.choice([full, *full.split()])
        name, value = draw.choice(NAMES), draw.randrange(101)
        written = "".join(
            draw.choice("-_ ." if letter in "_ " else [letter, letter.upper()])
            for letter in selector
        )
        expected = {selector: {name: value}}
        assert parse_options(f"--limit={written}.{name}={value}").by_type == expected
        assert parse_drill(f'by_type."{written}".{name} = {value}').thresholds.by_type == expected


def test_limit_on_a_type_takes_a_unit_as_that_on_the_run_does():
    limits = parse_options("--max-p99-ms=0.3s", "--limit=refund.max_p99_ms=0.3s")
    drill = parse_drill('by_type.refund.max_p99_ms = "0.3s"')
    assert limits.by_type == drill.thresholds.by_type == {"refund": {"max_p99_ms": limits.p99_ms}}


@pytest.mark.parametrize(
    ("limit", "named"),
    [
        ("refnud.max_p99_ms=1", "sale.*refund.*credit"),
        ("refund.max_unsent=1", "max_p99_ms"),
        ("refund=1", "refund"),
        *((f"refund.max_p99_ms={value}", "max_p99_ms") for value in ("-1", "nan", "inf", "true")),
        ("refund.max_error_percent=101", "max_error_percent"),
        ("refund.max_refused=1.5", "max_refused"),
    ],
)
def test_bad_limit_is_refused_by_name(limit, named):
    with pytest.raises(click.BadParameter, match=named):
        parse_options("--limit", limit)
    with pytest.raises(ValueError, match=named):
        parse_drill(f"by_type.{limit}")


def test_limit_that_is_given_twice_is_refused():
    with pytest.raises(click.BadParameter, match="max_p99_ms"):
        parse_options("--limit=refund.max_p99_ms=1", "--limit=REFUND.max-p99-ms=900")


def test_probe_of_a_service_does_not_count_as_its_traffic():
    lines = []
    for probe in service_probes(1, 20270101):
        lines.append(Intent(probe.key, probe.key, 500, 500, probe))
        lines.append(ResultRecord(probe.key, probe.key, Result.OK, 500, 500, 520, 1, ""))
    verdict = judge_drill(sales(), "by_type.dcc.max_p99_ms = 300", extra=lines)
    assert list_misses(verdict) == [(Metric.P99, "dcc")]
    assert {name: each.requests for name, each in verdict.by_type.items()} == {"credit sale": 100}


def test_card_that_is_named_like_a_probes_counts_as_traffic():
    sale = msgspec.structs.replace(
        service_probes(1, 20270101)[0], terminal="T9", card_token="tok-seven-eleven"
    )
    result = ResultRecord(sale.key, sale.key, Result.OK, 500, 500, 520, 1, "")
    verdict = judge_drill(sales(), "", extra=[Intent(sale.key, sale.key, 500, 500, sale), result])
    assert sum(each.requests for each in verdict.by_type.values()) == 101


def test_authorisation_is_accepted_as_in_a_mix():
    limits = parse_options("--limit", "credit-authorisation.max_p99_ms=5")
    assert limits.by_type == {"credit authorise": {"max_p99_ms": 5}}


@pytest.mark.parametrize(("selector", "is_absent"), [("refund", True), ("sale", False)])
def test_conclusion_blames_the_mix_only_for_an_absent_type(tmp_path, selector, is_absent):
    result = judge_load(tmp_path, sales(), "--limit", f"{selector}.max_p99_ms=1")
    assert ("check the mix" in conclude_load_test(result).en) is is_absent


def test_conclusion_of_a_drill_names_every_missed_limit():
    verdict = judge_drill(with_refunds(), "max_p95_ms = 1\nby_type.refund.max_p99_ms = 1")
    conclusion = describe_verdict(verdict).en
    assert "p95" in conclusion
    assert "refund" in conclusion
