"""Log lines become entries, and entries become key moments and recoveries."""

import json
import random

import pytest

from coordinator.records import EventRecord
from deploy.incident.log_buffer import Line, LogBuffer
from deploy.incident.log_lines import KEY_EVENTS, parse_line, parse_time_ms
from deploy.incident.model import Clock, Entry, Incident, Kind
from deploy.incident.page import select_rows, tell_outages
from deploy.incident.timeline import find_recoveries, group_key_moments, merge
from deploy.operations.outages import account_for
from tests.deploy.operations.invented_events import SITES, command, takeover

OUTAGE = "site a is unavailable from this location for 2.5 s: a1 silent"


def line(at_ms, event, detail="", **facts):
    text = json.dumps({"at_ms": at_ms, "event": event, "detail": detail, "facts": facts})
    return Line(at_ms, at_ms, "process", text)


def entry(at_ms, event, detail="", process="b1", **facts):
    return parse_line(line(at_ms, event, detail, **facts), "h", process)


def failover(at_ms):
    events = ("fault-injected", "unserved", "site-switch", "serving", "first-payment")
    return [entry(at_ms + 100 * number, event) for number, event in enumerate(events)]


def step_times(entries):
    found = find_recoveries(entries)
    return [[step and step.at_ms for step in each.steps.values()] for each in found]


@pytest.mark.parametrize(
    "text",
    [
        '{"at_ms":1798275600250,"event":"x"}',
        '{"level":"warn","ts":"2026-12-26T18:00:00.250000+0900","msg":"x"}',
        "2026-12-26 09:00:00.250 UTC [7] LOG:  x",
    ],
)
def test_time_of_each_log_format_is_read(text):
    assert parse_time_ms(text) == 1798275600250


def test_line_is_corrected_by_its_host_clock_even_if_its_process_clock_is_wrong():
    received = line(50_000, "serving")._replace(at_ms=50_300, stamped_ms=50_300)
    assert parse_line(received, "h", "a1", 40_000).at_ms == 10_000
    wrong = received._replace(text=line(950_000, "serving").text)
    assert parse_line(wrong, "h", "a1", 40_000).at_ms == 10_300


def test_damaged_lines_never_fail_to_parse():
    rng = random.Random(1)
    samples = [line(5, "campaign", cause="silent").text, '{"level":"warn","msg":"x","a":[1]}']
    samples += ["2026-12-26 09:00:00,250 INFO: promoted self to leader", "{" + '"a":{' * 2000]
    for _ in range(700):
        text = list(rng.choice(samples))
        for _ in range(rng.randrange(3)):
            text[rng.randrange(len(text))] = rng.choice(['"', "9", "{", "", "\ud800", "null"])
        parse_time_ms("".join(text))
        assert parse_line(Line(5, 5, "process", "".join(text)), "h", "a1").kind in Kind


def test_etcd_event_is_corrected_and_shown_only_if_no_log_has_it():
    events = [
        EventRecord(1001, "b1", "b", "serving", 0, 0, "epoch 2"),
        EventRecord(9000, "cw", "w", "site-switch", 0, 0, "a to b"),
    ]
    logged = [entry(1000, "serving", "epoch 2")]
    merged = merge(logged, events, {"cw": "w1"}, {"w1": Clock(8500, 1)})
    assert [(each.at_ms, each.origin) for each in merged] == [(500, "etcd"), (1000, "process")]


def test_fault_is_inferred_only_if_none_was_logged():
    detection = entry(10_000, "unserved", OUTAGE)
    first, _ = merge([detection], [], {}, {})
    assert (first.at_ms, first.kind, first.origin) == (7500, Kind.FAULT, "inferred")
    assert len(merge([entry(7400, "fault-injected"), detection], [], {}, {})) == 2


def test_two_outages_in_quick_succession_stay_apart():
    entries = [*failover(0), entry(450, "unserved"), *failover(2000)]
    assert step_times(entries) == [[0, 100, 200, 400], [2000, 2100, 2200, 2400]]
    kinds = [group[0].kind for group in group_key_moments(entries)]
    assert kinds == 2 * ["fault", "detection", "failover", "leader", "payment"]


def test_outage_without_a_recovery_has_no_later_steps():
    assert step_times(failover(0)[:2]) == [[0, 100, None, None]]


@pytest.mark.parametrize(
    "entries",
    [
        [],
        [entry(0, "campaign", cause="no leader", previous=""), *failover(0)[3:]],
        [entry(0, "unserved"), entry(9, "served"), *failover(0)[3:]],
    ],
    ids=["no logs", "first start", "false alarm, then a handover"],
)
def test_no_recovery_is_reported_without_an_outage(entries):
    assert find_recoveries(entries) == []


def test_flooded_log_keeps_its_ends_and_key_events_within_the_limit():
    log = LogBuffer(20_000, KEY_EVENTS)
    for at_ms in range(5000):
        log.add(line(at_ms, "serving" if at_ms == 2500 else "stranger", "x" * 50))
    kept = log.lines()
    assert {0, 2500, 4999} <= {each.at_ms for each in kept}
    assert sum(len(each.text) for each in kept) < 20_000
    assert len(kept) + log.omitted == 5000


def test_page_keeps_rare_entries_when_it_cannot_show_all():
    entries = [entry(at_ms, "first-payment" if at_ms == 50 else "x") for at_ms in range(100)]
    assert [each.at_ms for each in select_rows(entries, 5)] == [0, 1, 50, 98, 99]


def test_decline_that_an_earlier_release_logged_does_not_end_an_outage():
    decline = entry(400, "first-payment", "committed at index 9, response code 68")
    assert step_times([*failover(0)[:4], decline]) == [[0, 100, 200, None]]


@pytest.mark.parametrize(
    ("report", "source"),
    [
        (entry(100_000, "unserved", OUTAGE), ("site a", "site a")),
        (
            entry(100_000, "failover", "a1 to b1: x; serving 900 ms after last contact"),
            ("h1", "a1"),
        ),
    ],
)
def test_inferred_fault_names_the_hosts_that_crashed_at_that_time(report, source):
    def boot(host, at_s, silent_s):
        text = f"the host restarted without shutting down; its log ends {silent_s:.1f} s earlier"
        return parse_line(
            Line(1000 * at_s, 0, "unclean-boot", text, 1000 * silent_s), host, "system"
        )

    hosts = {"a1": "h1", "a2": "h2", "a3": "h3", "b2": "h4"}
    boots = [boot("h1", 150, 55), boot("h2", 150, 90), boot("h3", 900, 50), boot("h4", 150, 55)]
    for known, cause in ((boots, "; h1, h2 restarted without"), ([], "no log has the cause")):
        fault = merge([report, *known], [], hosts, {}, {"a": ("a1", "a2", "a3")})[0]
        assert (fault.host, fault.process) == source
        assert cause in fault.message


@pytest.mark.parametrize(
    ("event", "facts", "subject"),
    [
        ("unserved", {"site": "a", "outage_ms": 900}, "site a"),
        ("failover", {"previous": "a1", "took_ms": 900}, "a1"),
    ],
)
def test_fault_is_inferred_from_facts_whatever_the_message_says(event, facts, subject):
    logged = entry(5_000, event, "reworded", **facts)
    recorded = EventRecord(5_000, "b1", "b", event, 1, 1, "reworded", facts=facts)
    for fault, _ in (merge([logged], [], {}, {}), merge([], [recorded], {}, {})):
        assert (fault.kind, fault.at_ms, fault.process) == (Kind.FAULT, 4_100, subject)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_second_of_two_close_outages_has_its_own_fault(is_recorded):
    events = [*takeover(1200, "a1", "a2", 200), *takeover(9650, "a2", "a3", 1650)]
    if is_recorded:
        events += [command(990, "kill", "a1"), command(7990, "freeze", "a2")]
    events.append(command(5000, "kill", "b3"))  # causes no outage
    logged = [
        entry(1100, "campaign", previous="a1", cause="refused"),
        entry(1300, "first-payment"),
        entry(9500, "campaign", previous="a2", cause="silent"),
        entry(9700, "first-payment"),
    ]
    merged = merge(logged, events, {}, {}, account=account_for(events, SITES, 0, 20_000))
    expected = ["kill-requested", "freeze-requested"] if is_recorded else ["silent", "silent"]
    assert [each.fault.event for each in find_recoveries(merged)] == expected


@pytest.mark.parametrize(("alive_ms", "fault_ms"), [(9100, 10_000), (4000, 4000)])
def test_recorded_kill_is_the_fault_unless_a_node_had_exited_well_before_it(alive_ms, fault_ms):
    exited = Entry(alive_ms, "local", "a3", Kind.FAULT, "exited", "", "file", alive_ms)
    assert step_times([exited, *failover(10_000)])[0][0] == fault_ms


@pytest.mark.parametrize("events", [takeover(1200, "a1", "a2", 200), []])
def test_story_says_what_its_downtime_measures_if_it_has_one(events):
    account = account_for(events, SITES, 0, 20_000)
    story = tell_outages(Incident("c", 0, 1, 1, [], [], [], {}, account))
    assert any("last contact" in paragraph.en for paragraph in story) == bool(events)
