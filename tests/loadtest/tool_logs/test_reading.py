"""Each file is read as its tool or a spreadsheet has written it, or else it is refused."""

import pytest

from tests.loadtest.tool_logs.command import START_MS, STATUSES, list_gaps, to_export, to_log

K6 = """\
metric_name,timestamp,metric_value,check,error,error_code,expected_response,group,method,name,proto,scenario,service,status,subproto,tls_version,url,extra_tags,metadata
http_req_duration,1799547286709,4.16,,,,true,,GET,http://127.0.0.1:9/login?token=SECRET,HTTP/1.1,default,,200,,,http://127.0.0.1:9/login?token=SECRET,,
http_reqs,1799547286721,1.000000,,,,true,,POST,http://127.0.0.1:9/pay,HTTP/1.1,default,,200,,,http://127.0.0.1:9/pay,amount=120&payment_id=a&b,
http_req_duration,1799547286721,10.5,,,,true,,POST,http://127.0.0.1:9/pay,HTTP/1.1,default,,200,,,http://127.0.0.1:9/pay,payment_id=a&b&amount=120,
http_req_duration,1799547286731,0.000000,,dial: connection refused,1212,false,,POST,http://127.0.0.2:9/pay,,default,,0,,,http://127.0.0.2:9/pay,amount=7&payment_id=0012,
http_req_duration,1799547286741,1.0,,,1402,false,,POST,http://127.0.0.1:9/pay,HTTP/1.1,default,,402,,,http://127.0.0.1:9/pay,,payment_id=c&amount=9
iterations,1799547286751,1.000000,,,,,,,,,default,,,,,,,
"""
JMETER = """\
timeStamp,elapsed,label,responseCode,responseMessage,threadName,dataType,success,failureMessage,bytes,sentBytes,grpThreads,allThreads,URL,Latency,IdleTime,Connect,"payment_id","amount"
1799547286709,4,Login,200,OK,Group 1-1,text,true,,2,99,1,1,http://127.0.0.1:9/login,4,0,1,null,null
1799547286721,10,Pay,200,OK,Group 1-1,text,true,,2,99,1,1,http://127.0.0.1:9/pay,4,0,1,a&b,120
1799547286731,1,Pay,Non HTTP response code: java.net.ConnectException,refused,Group 1-1,text,false,,2,0,1,1,http://127.0.0.1:9/pay,0,0,1,0012,7
1799547286741,1,Pay,402,Payment Required,Group 1-1,text,false,,2,99,1,1,http://127.0.0.1:9/pay,1,0,1,c,9
"""
EXPORT = to_export("a&b,120", "0012,7")
TYPED = "time,duration_ms,payment_id,amount,outcome,type"


@pytest.mark.parametrize(("log", "login"), [(K6, "GET /login"), (JMETER, "Login")])
def test_output_of_a_tool_needs_only_the_meaning_of_its_statuses(verify, log, login):
    assert "'200' (1 row), '402' (1 row)" in verify.refusal(log, EXPORT)
    result = verify(log, EXPORT, *STATUSES)
    counts = [result["outcomes"][name] for name in ("approved", "declined", "unknown")]
    assert (result["ruling"], counts) == ("pass", [1, 1, 1])
    assert f"({login}: 1)" in list_gaps(result)
    assert not any(b"SECRET" in e.read_bytes() for e in verify.folder.glob("state/load/*/*"))


def test_k6_logs_the_end_of_a_request_and_jmeter_its_start(verify):
    lost = to_export(f"0012,7,{START_MS + 60_000}", header="id,amount,exported_at")
    ((_, k6),) = verify(K6, lost, *STATUSES)["examples"][0]["calls"]
    ((_, jmeter),) = verify(JMETER, lost, *STATUSES)["examples"][0]["calls"]
    assert k6["ended_ms"] == jmeter["began_ms"] == 1799547286721


def test_k6_tags_can_be_mapped_and_grpc_status_0_is_not_taken_for_no_response(verify):
    renamed = K6.replace("payment_id=", "order=")
    rule = "--map", "requests:column.id=order"
    assert verify(renamed, EXPORT, *STATUSES, *rule)["ruling"] == "pass"
    grpc = K6.replace("http_req_duration", "grpc_req_duration")
    assert "'0' (1 row)" in verify.refusal(grpc, EXPORT, *STATUSES)


def test_jmeter_sampler_that_only_inherits_an_id_is_refused_until_it_is_left_out(verify):
    log = JMETER + "1799547286751,4,Login,200,OK,G,text,true,,2,99,1,1,u,4,0,1,c,9\n"
    assert "'Login' and 'Pay'" in verify.refusal(log, EXPORT, *STATUSES)
    assert verify(log, EXPORT, *STATUSES, "--map", "requests:keep.label=Pay")["ruling"] == "pass"


def test_status_of_a_jmeter_sample_that_failed_an_assertion_is_no_approval(verify):
    log = JMETER.replace("402,Payment Required", "200,OK")
    assert "line 5: its status means approved" in verify.refusal(log, EXPORT, *STATUSES)


@pytest.mark.parametrize(
    ("log", "export", "line"),
    [
        (to_log("a,5,approved", "b,-5,approved"), to_export("a,5"), "log0.csv: line 3"),
        (
            to_log("a,5,approved,sale", "a,5,approved,返品", header=TYPED),
            EXPORT,
            "log0.csv: line 3",
        ),
        (K6.replace("amount=9", "amount=9&op=refund"), EXPORT, "log0.csv: line 6"),
        (JMETER.replace("Pay,", "Refund,"), EXPORT, "log0.csv: line 3"),
        (to_log("a,5,approved"), to_export("a,5", "a,-5"), "charges.csv: line 3"),
        (to_log("a,5,approved"), "id,amount,type\na,5,sale\na,5,refund\n", "charges.csv: line 3"),
    ],
)
def test_refund_is_never_taken_for_a_sale(verify, log, export, line):
    assert line in verify.refusal(log, export, *STATUSES)


def test_refunds_can_be_left_out_and_a_reversal_cancels_a_charge(verify):
    log = to_log("a,5,approved,sale", "a,5,approved,refund", "b,9,declined,sale", header=TYPED)
    export = "id,amount,type\na,5,sale\nb,9,sale\nb,9,reversal\nr,5,refund\n"
    result = verify(log, export, "--map", "requests:skip.type=refund")
    assert result["ruling"] == "pass"
    assert "1 row left out" in result["warnings"][0]


@pytest.mark.parametrize(
    ("logged", "exported"),
    [
        ("0012", "12"),
        ("12", "0012"),
        ("123456789012345678", "123456789012345000"),
        ("123456789012345678", "1.23457E+17"),
        ("3-12", "12-Mar"),
    ],
)
def test_id_that_a_spreadsheet_has_changed_is_refused_instead_of_lost(verify, logged, exported):
    log = to_log(f"{logged},5,approved", "b,5,approved")
    assert "spreadsheet" in verify.refusal(log, to_export(f"{exported},5", "b,5"))


def test_long_ids_that_differ_only_in_their_last_digit_stay_apart(verify):
    log = to_log("123456789012345671,5,approved", "b,5,approved")
    result = verify(log, to_export("123456789012345672,5", "b,5"))
    assert result["wrong"] == {"'123456789012345671": "lost"}


@pytest.mark.parametrize(
    ("log", "export", "line"),
    [
        (K6[:-20], EXPORT, "log0.csv: line 7"),
        (JMETER[:-40], EXPORT, "log0.csv: line 5"),
        (JMETER.partition("0,1,a&b")[0] + "0,1,a&b,12", EXPORT, "log0.csv: line 3"),
        (to_log("a&b,120,approved")[:-4], EXPORT, "log0.csv: line 2"),
        (JMETER, "id,amount\n0012,7\na&b,12", "charges.csv: line 3"),
        (JMETER, "amount,id\n7,0012\n120,a&", "charges.csv: line 3"),
    ],
)
def test_cut_off_last_line_is_named(verify, log, export, line):
    assert line in verify.refusal(log, export, *STATUSES)


@pytest.mark.parametrize("log", [K6, JMETER])
@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
        lambda text: text.replace(",", "\t").encode("utf-16"),
        lambda text: text.replace(",", ";").encode(),
    ],
)
def test_files_are_read_as_editors_and_spreadsheets_save_them(verify, log, save):
    result = verify(save(log), save(EXPORT), *STATUSES)
    assert (result["ruling"], result["requests"]) == ("pass", 3)


@pytest.mark.parametrize(
    ("log", "export", "advice"),
    [
        (to_log("a,5,approved", "a,6,approved"), EXPORT, "an id of its own"),
        ([JMETER, JMETER], EXPORT, "is the same log"),
        (to_log("a,5.50,approved"), EXPORT, "--map requests:unit.amount=100"),
        (to_log("a,5,approved").replace("_ms", ""), EXPORT, "--map requests:unit.duration=ms"),
        (to_log("a,5,approved").replace(str(START_MS), "1.79955E+12"), EXPORT, "spreadsheet"),
        (JMETER, "id,amount,state\na,5,failed\n", "--map charges:skip.HEADING=TEXT"),
    ],
)
def test_ambiguous_file_is_refused_with_its_remedy(verify, log, export, advice):
    assert advice in verify.refusal(log, export, *STATUSES)


def test_any_table_can_be_mapped(verify):
    log = "開始,所要,注文,税込,応答\n2027/01/10 11:14:46.250,0.5,a,12.50,00\n"
    names = {"time": "開始", "duration": "所要", "id": "注文", "amount": "税込", "outcome": "応答"}
    rules = [f"column.{name}={heading}" for name, heading in names.items()]
    rules += ["unit.duration=s", "unit.amount=100", "value.outcome.00=approved"]
    options = (f"--map=requests:{rule}" for rule in rules)
    result = verify(log.encode("cp932"), to_export("a,1250"), *options)
    assert (result["ruling"], result["figures"]["longest_wait_ms"]) == ("pass", 500)
