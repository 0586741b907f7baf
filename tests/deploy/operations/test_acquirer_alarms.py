"""Acquirer links in the status, its alarms and the metrics."""

import json
from dataclasses import fields, replace

import msgspec
import pytest

from deploy.cli import status_json, view
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import AcquirerStatus, Member
from deploy.operations.alarms import alarms, faults
from deploy.topology import find, standard_acquirers, with_test_acquirers
from kessai_wire import control_pb2
from node.metrics import Metrics
from tests.deploy import small

TOPOLOGY = with_test_acquirers(find("one-site-3node"), standard_acquirers()[:1])
MEMBERS = tuple(Member(*each) for each in TOPOLOGY.terminal_endpoints.items())
UP = AcquirerStatus("cards", "127.0.0.1:7901", routes=("CREDIT", "DCC"), may_repeat=True)
DOWN = replace(UP, state="down", detail="connection refused")
BANK, NO_BANK = replace(UP, name="bank"), replace(DOWN, name="bank")
RETIRED = AcquirerStatus("old", state="unconfigured", queued=1)


def cluster(a1=(UP,), a2=(UP,), a3=(UP,), *, log_format=6, topology=TOPOLOGY):
    """A healthy cluster, led by a1, whose nodes have these links."""
    shared = {"log_format": log_format, "members": MEMBERS}
    statuses = {
        name: small.status(name, "leader" if name == "a1" else "follower", acquirers=own, **shared)
        for name, own in {"a1": a1, "a2": a2, "a3": a3}.items()
    }
    return ClusterStatus(topology, statuses)


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, []),
        ({"a1": [DOWN], "a2": [DOWN]}, ["acquirer-down"]),
        ({"a1": [replace(UP, state="not-responding")]}, ["acquirer-down"]),
        ({"a1": [replace(DOWN, is_connecting=True)]}, []),
        ({"a2": [DOWN]}, ["acquirer-unreachable"]),
        ({"a2": [replace(UP, state="not-responding")]}, []),
        ({"a1": [replace(UP, queued=1, oldest_queued_ms=299_000)]}, []),
        ({"a1": [replace(UP, queued=1, oldest_queued_ms=301_000)]}, ["acquirer-backlog"]),
        ({"a1": [replace(UP, rejected_advices=2)]}, []),
        ({"a1": [replace(UP, held=1)]}, ["acquirer-rejected"]),
        ({"a3": [replace(UP, unrecorded_rejections=1)]}, ["acquirer-rejected"]),
        ({"a1": [replace(UP, unmatched_reversals=1)]}, ["acquirer-reversals-unmatched"]),
        (
            {"a1": [replace(UP, unmatched_reversals=9)], "a2": [replace(UP, matched_reversals=1)]},
            [],
        ),
        ({"a1": [UP, RETIRED]}, ["acquirer-unconfigured"]),
        ({"a2": [replace(UP, is_at_backup=True)]}, ["acquirer-backup-address"]),
        ({"a2": []}, ["acquirer-mismatch"]),
        ({"a2": [replace(UP, routes=("CREDIT",))]}, ["acquirer-mismatch"]),
        ({"a2": [replace(UP, may_repeat=False)]}, ["acquirer-mismatch"]),
        ({"a1": [], "a2": [], "a3": []}, ["topology-mismatch"]),
        ({"log_format": 5}, ["acquirer-log-format"]),
        ({"a1": [], "a2": [], "a3": [], "log_format": 5, "topology": find("one-site-3node")}, []),
    ],
)
def test_link_condition_raises_exactly_its_alarm_and_allows_a_rolling_restart(given, expected):
    assert [each.kind for each in alarms(cluster(**given))] == expected
    assert not faults(cluster(**given))


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"a1": [DOWN], "a2": [DOWN]}, ["from a1, a2:", "`kessai handover a3`"]),
        ({"a1": [DOWN], "a2": [DOWN], "a3": [DOWN]}, ["from a1, a2, a3:", "would not help"]),
        ({"a2": [DOWN], "a3": [DOWN]}, ["from a2, a3:", "`kessai logs a2`"]),
        (
            {"a1": [DOWN, BANK], "a2": [UP, NO_BANK], "a3": [DOWN, BANK]},
            ["`kessai handover a2`", "cut off bank"],
        ),
    ],
)
def test_alarm_names_every_node_without_a_link_and_the_command_to_run(given, named):
    text = next(each.sentence for each in alarms(cluster(**given)) if each.about == "cards")
    assert [each for each in named if each not in text] == []


def test_alarm_names_the_site_switch_if_only_the_standby_has_a_link():
    status = cluster([DOWN], [DOWN], [UP])
    status.statuses["a3"] = replace(status.statuses["a3"], site="b")
    (text,) = (each.sentence for each in alarms(status) if each.kind == "acquirer-down")
    assert "`kessai site switch --to b`" in text


@pytest.mark.parametrize("field", ["certificate_expires_ms", "ca_expires_ms"])
@pytest.mark.parametrize(("days", "expected"), [(13, ["certificate-expiring"]), (15, [])])
def test_acquirer_certificate_raises_the_expiry_alarm_two_weeks_ahead(field, days, expected):
    status = cluster(a2=[replace(UP, **{field: cluster().at_ms + days * 86_400_000})])
    assert [each.kind for each in alarms(status)] == expected


def test_wait_for_a_second_reversal_does_not_count_as_a_backlog():
    forgetful = msgspec.structs.replace(TOPOLOGY.acquirers[0], remembers_reversals=False)
    waiting = [replace(UP, queued=1, oldest_queued_ms=301_000)]
    assert not alarms(cluster(waiting, topology=with_test_acquirers(TOPOLOGY, [forgetful])))


def test_status_has_the_serving_nodes_state_and_every_nodes_link():
    status = cluster([replace(UP, in_flight=4, queued=2, oldest_queued_ms=1500)], [DOWN])
    (row,) = json.loads(status_json.document(status))["acquirers"]
    assert (row["state"], row["nodes_up"], row["nodes_down"]) == ("up", ["a1", "a3"], ["a2"])
    cells = [str(next(iter(each.cells))) for each in list(view.tables(status))[-1].columns]
    assert cells == ["cards", UP.address, "up", "2 of 3", "4", "2", "1.5 s", "0"]


def test_status_class_has_every_field_of_the_message():
    declared = control_pb2.AcquirerStatus.DESCRIPTOR.fields_by_name
    assert {each.name for each in fields(AcquirerStatus)} == set(declared)


def test_metrics_report_each_links_state_counters_and_response_times():
    link = {"name": "cards", "state": "not-responding", "timeouts": 5, "oldest_queued_ms": 1500}
    status = control_pb2.NodeStatus(acquirers=[link])
    metrics = Metrics(lambda: status, lambda: (0, 0.0), acquirers=["cards"])
    metrics.record_acquirer_response("cards", 0.35)
    values = {
        (sample.name.removeprefix("kessai_acquirer_"), *sample.labels.values()): sample.value
        for family in metrics.collect()
        for sample in family.samples
    }
    assert values["up", "cards"] == 0
    assert values["payments_total", "cards", "timeout"] == 5
    assert values["oldest_queued_seconds", "cards"] == 1.5
    assert [values["response_seconds_bucket", "cards", le] for le in ("0.3", "0.4")] == [0, 1]
