"""A file without its last line end is refused, and the message names the line that lacks it."""

import pytest

from tests.loadtest.tool_logs.command import START_MS, STATUSES, to_export, to_log

K6 = f"""\
metric_name,timestamp,metric_value,method,name,status,extra_tags,metadata
http_req_duration,{START_MS},1.2,POST,pay,200,payment_id=a&amount=5,
http_req_waiting,{START_MS},1.1,POST,pay,200,payment_id=a&amount=5,"""


def test_cut_in_a_k6_sample_that_is_not_read_does_not_blame_the_last_payment(verify):
    """The advice is to delete the line, which would take a whole payment out of the check."""
    assert "log0.csv: line 3:" in verify.refusal(K6, to_export("a,5"), *STATUSES)


def test_cut_in_a_row_that_a_rule_leaves_out_does_not_blame_the_last_payment(verify):
    header = "time,duration_ms,payment_id,amount,outcome,name"
    log = to_log("a,5,approved,pay", "b,5,approved,pay", header=header).removesuffix("ay\n")
    refusal = verify.refusal(log, to_export("a,5"), "--map=requests:keep.name=pay")
    assert "log0.csv: line 3:" in refusal


@pytest.mark.parametrize(
    "cut",
    [
        to_log().removesuffix("\n"),
        K6.replace("http_req_duration", "http_reqs"),
    ],
    ids=["header", "k6"],
)
def test_log_that_is_cut_off_before_its_first_request_does_not_pass(verify, cut):
    """The payments of that load generator would count as rows of another run."""
    logs = [to_log("b,5,200"), cut]
    assert "may be cut off" in verify.refusal(logs, to_export("b,5", "a,5", "a,5"), *STATUSES[:2])


def test_cut_after_a_character_whose_last_byte_is_that_of_a_line_end_does_not_pass(verify):
    """In big-endian UTF-16, 上 is 4E 0A."""
    export = "\ufeffpayment_id,amount,type\na,5,売上".encode("utf-16-be")
    assert "line 2: may be cut off" in verify.refusal(to_log("a,5,approved"), export)
