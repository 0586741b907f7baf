"""Files that invite a wrong result, or advice that does not work."""

import os
import re
import shlex

import pytest

from loadtest.evidence.errors import format_utc
from tests.loadtest.tool_logs.command import START_MS, STATUSES, to_export, to_log

THREE = to_log("a,100,approved", "b,200,approved", "c,300,approved")
ALL_THREE = to_export("a,100", "b,200", "c,300")
DATED = "payment_id,amount,exported_at"
NAMED = "time,duration_ms,payment_id,amount,outcome,name"

# Five seconds of approvals, and their charges.
HEALTHY = to_log(*(f"p{number},1,approved" for number in range(50)))
HEALTHY_CHARGES = to_export(*(f"p{number},1" for number in range(50)))
OUTAGE_MS = START_MS + 5_000

K6_HEADER = (
    "metric_name,timestamp,metric_value,check,error,error_code,expected_response,group,method,"
    "name,proto,scenario,service,status,subproto,tls_version,url,extra_tags,metadata\n"
)


def k6_sample(*, metric="http_req_duration", ms=1.2, name="", path="/pay", tags="", metadata=""):
    url = f"http://127.0.0.1:9{path}"
    start = f"{metric},{START_MS},{ms},,,,true,,POST,{name or url},HTTP/1.1,default"
    return f"{start},,200,,,{url},{tags},{metadata}\n"


def find_rule(message, key):
    """Return the options of the rule that a message advises for `key`; none if it has no such."""
    found = re.search(rf"--map (\w+:'?{re.escape(key)}=[^\s,;]+)", message)
    return ["--map", *shlex.split(found[1])] if found else []


def test_two_charges_that_add_up_to_the_amount_are_several_charges_for_one_payment(verify):
    result = verify(THREE, to_export("a,50", "a,50", "b,200", "c,300"))
    assert (result["wrong"], result["losses"][0]["total"]) == ({"a": "duplicate"}, 0)


def test_log_that_ends_with_a_minute_of_failed_retries_ends_in_an_outage(verify):
    retries = "".join(f"{OUTAGE_MS + 500 * number},7,last,1,503\n" for number in range(120))
    result = verify(HEALTHY + retries, HEALTHY_CHARGES, "--max-downtime-ms", "5s")
    assert result["figures"]["longest_gap_ms"] > 59_000
    assert result["ruling"] == "fail"


def test_log_that_ends_with_two_minutes_of_timeouts_ends_in_an_outage(verify):
    # A closed-loop tool first spins on refused connections, and later its ten users hang.
    refused = "".join(f"{START_MS - 2_000 + at},1,r{at},1,no response\n" for at in range(1_000))
    hung = "".join(f"{OUTAGE_MS + 30_000 * (at // 10)},30000,h{at},1,timeout\n" for at in range(40))
    assert verify(HEALTHY + refused + hung, HEALTHY_CHARGES)["ruling"] == "fail"


def test_wait_of_k6_for_a_connection_counts(verify):
    # k6 wrote these durations for a request that took 3,065 ms, as the listen queue was full.
    tags = "payment_id=a&amount=100"
    log = K6_HEADER + k6_sample(ms=1.248514, tags=tags)
    log += k6_sample(metric="http_req_blocked", ms=3063.502879, tags=tags)
    assert verify(log, to_export("a,100"), *STATUSES, "--max-wait-ms", "1s")["ruling"] == "fail"


def test_wait_for_a_connection_is_no_retry_if_another_tag_has_the_outcome(verify):
    tags = "payment_id=a&amount=100&result=approved"
    log = K6_HEADER + k6_sample(ms=1.2, tags=tags)
    log += k6_sample(metric="http_req_blocked", ms=3000.0, tags=tags)
    result = verify(log, to_export("a,100"), "--map=requests:column.outcome=result")
    assert result["figures"]["longest_wait_ms"] == pytest.approx(3001.2)


@pytest.mark.parametrize("id_", ["Pay-12", "12-Abc", "Tx-01"])
def test_id_that_has_no_month_is_not_taken_for_a_date(verify, id_):
    assert verify(to_log(f"{id_},5,approved"), to_export(f"{id_},5"))["ruling"] == "pass"


def test_export_that_is_cut_off_in_a_duplicate_does_not_pass(verify):
    export = "amount,id\n5,pay-12\n5,pay-1"
    assert "line 3: may be cut off" in verify.refusal(to_log("pay-12,5,approved"), export)


def test_empty_log_of_a_locust_master_does_not_turn_an_early_export_into_losses(verify):
    early = to_export(f"a,100,{START_MS + 50}", header=DATED)
    result = verify([THREE, to_log()], early)
    assert (result["ruling"], result["wrong"]) == ("inconclusive", {})


def test_empty_log_of_a_locust_master_does_not_make_the_times_coarse(verify):
    assert verify([THREE, to_log()], ALL_THREE, "--max-downtime-ms", "5s")["ruling"] == "pass"


def test_export_from_before_the_last_logged_second_gives_no_loss(verify):
    log = to_log() + "1799547286,5,a,1,approved\n1799547289,5,b,1,approved\n"
    result = verify(log, to_export("a,1,1799547288500", header=DATED))
    assert (result["ruling"], result["wrong"]) == ("inconclusive", {})


@pytest.mark.parametrize(
    "log",
    [
        pytest.param(
            K6_HEADER
            + k6_sample(path="/api?op=sale", tags="payment_id=a&amount=5")
            + k6_sample(path="/api?op=refund", tags="payment_id=a&amount=5"),
            id="query",
        ),
        pytest.param(
            K6_HEADER
            + k6_sample(name="payments", tags="payment_id=a&amount=5")
            + k6_sample(name="payments", path="/refund", tags="payment_id=a&amount=5"),
            id="k6-url",
        ),
        pytest.param(
            "timeStamp,elapsed,label,responseCode,success,URL,payment_id,amount\n"
            f"{START_MS},4,HTTP Request,200,true,http://127.0.0.1:9/pay,a,5\n"
            f"{START_MS + 9},4,HTTP Request,200,true,http://127.0.0.1:9/refund,a,5\n",
            id="jmeter-url",
        ),
    ],
)
def test_refund_that_only_its_url_shows_is_not_taken_for_a_retry(verify, log):
    assert "line 3" in verify.refusal(log, to_export("a,5"), *STATUSES)


def test_status_request_in_another_log_does_not_approve_a_declined_payment(verify):
    sales = to_log("a,5,declined,/pay", "b,5,approved,/pay", header=NAMED)
    inquiries = to_log("a,5,approved,/status", header=NAMED)
    assert "'/pay' and '/status'" in verify.refusal([sales, inquiries], to_export("a,5", "b,5"))


def test_advice_for_a_cut_off_line_does_not_hide_a_loss_in_another_log(verify):
    cut_off = to_log("a,5,approved") + f"{START_MS + 900},7,d"
    whole = to_log("x,5,approved", "lost,5,approved", "y,5,approved")
    export = to_export("a,5", "x,5", "y,5")
    rule = find_rule(verify.refusal([cut_off, whole], export), "ignore.line")
    assert verify.run([cut_off, whole], export, *rule).exit_code != 0


@pytest.mark.parametrize(
    ("log", "export", "line"),
    [
        pytest.param(
            THREE,
            f"{DATED}\na,100,2027-01-10 12:00:00.123456+09\nc,300,2027-01-10 12:00:00.12",
            "charges.csv: line 3",
            id="exported-at",
        ),
        pytest.param(
            THREE,
            "id,amount,type\na,100,sale\nb,200,sale\nc,300,sale\nc,300,",
            "charges.csv: line 5",
            id="type",
        ),
        pytest.param(
            K6_HEADER
            + k6_sample(metadata="amount=5&payment_id=a")
            + k6_sample(metadata="amount=5&payment_i").rstrip(),
            to_export("a,5"),
            "log0.csv: line 3",
            id="k6-metadata",
        ),
    ],
)
def test_line_that_is_cut_off_in_its_last_cell_is_named(verify, log, export, line):
    assert line in verify.run(log, export, *STATUSES).output


@pytest.mark.parametrize(("duration", "unit"), [("1,250", "s"), ("1250,0", "ms")])
def test_duration_follows_the_rule_for_a_decimal_comma(verify, duration, unit):
    log = f"time;duration;id;amount;outcome\n{START_MS};{duration};a;100;approved\n"
    rules = "--map", "requests:decimal=comma", "--map", f"requests:unit.duration={unit}"
    assert verify(log, to_export("a,100"), *rules)["figures"]["longest_wait_ms"] == 1250


def test_sales_can_be_selected_by_the_name_that_the_refusal_shows(verify):
    log = to_log("a,5,approved,POST /pay", "a,5,approved,GET /pay/a", header=NAMED)
    assert "'GET /pay/{id}' and 'POST /pay'" in verify.refusal(log, to_export("a,5"))
    assert verify(log, to_export("a,5"), "--map=requests:keep.name=POST /pay")["ruling"] == "pass"


def test_advice_names_the_log_if_only_its_zone_is_missing(verify):
    log = to_log() + "2027-01-10 02:14:46.250,7,a,1,approved\n"
    log += "2027-01-10 02:14:47.250,7,b,1,approved\n"
    result = verify(log, to_export("a,1,2027-01-10 03:00:00+00", header=DATED))
    assert "requests:unit.time" in result["reason"]


@pytest.mark.parametrize(
    "row", ["\x1b]0;x\x07,5,approved,pay", ",,200,\x1b]0x\x07", "u,5,Non HTTP \x1b]0;x\x07,pay"]
)
def test_control_characters_of_a_log_do_not_reach_the_terminal(verify, row):
    log = to_log(row, "last,5,approved,pay", header=NAMED)
    assert "\x1b" not in verify.run(log, to_export("last,5")).output


def test_query_of_a_name_without_a_slash_is_not_shown(verify):
    log = to_log(",,200,login?token=SECRET", "a,5,approved,pay", header=NAMED)
    assert "SECRET" not in verify.run(log, to_export("a,5")).output


def test_file_name_in_shift_jis_causes_no_traceback(verify, tmp_path):
    log = tmp_path / os.fsdecode("ログ.csv".encode("cp932"))  # as unzip writes one from Windows
    log.write_text(THREE)
    assert verify.run(log, ALL_THREE).exit_code in (0, 2)


def test_unset_time_of_an_export_causes_no_traceback(verify):
    later = format_utc(START_MS + 60_000)
    export = to_export(f"a,100,{later}", "b,200,0001-01-01 00:00:00", header=DATED)
    assert verify.run(THREE, export).exit_code == 2
