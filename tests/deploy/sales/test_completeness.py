"""The site never presents a replica that may lack payments as complete."""

from contextlib import closing
from datetime import date
from functools import partial
from unittest.mock import MagicMock, Mock

import pytest

from deploy.sales import app, source
from kessai_wire.control_pb2 import SalesChunk
from node.engine import OutcomeUnknown
from tests.deploy.sales.harness import csv_rows, open_harness
from tests.deploy.small import status, topology

WARNING = 'id="incomplete"'


@pytest.mark.soak(ci=True)
def test_sales_are_marked_or_refused_while_no_leader_confirms_them(tmp_path, monkeypatch):
    """With no leader, sales pages warn of incomplete data, and CSV export needs an opt-in."""
    monkeypatch.setattr(app, "_DOWNLOAD_WAIT_S", 0)
    with open_harness(tmp_path) as harness:
        key = harness.pay(100).key
        pages = ("/", "/week", f"/transactions/{key}")
        missing = f"/transactions/{key.replace('T0001', 'T0002')}"
        assert not any(WARNING in harness.get(path).text for path in pages)
        assert harness.get(missing).status_code == 404
        monkeypatch.setattr(source, "leader_of", lambda statuses: None)
        assert all(WARNING in harness.get(path).text for path in pages)
        assert {harness.get(path).status_code for path in (missing, "/sales.csv")} == {503}
        assert "incomplete=allow" in harness.get("/").text
        download = harness.get("/sales.csv?incomplete=allow")
        assert [row["key"] for row in csv_rows(download)] == [key]
        assert "-INCOMPLETE.csv" in download.headers["content-disposition"]


@pytest.mark.soak(ci=True)
def test_leader_that_cannot_prove_that_it_leads_confirms_no_sales(tmp_path, monkeypatch):
    """A replaced leader reports `serving` until it notices, and lacks its successor's payments."""
    monkeypatch.setattr(app, "_DOWNLOAD_WAIT_S", 0)
    with open_harness(tmp_path) as harness:
        harness.pay(100)
        assert WARNING not in harness.get("/").text
        monkeypatch.setattr(harness.engine, "confirm_leadership", Mock(side_effect=OutcomeUnknown))
        assert WARNING in harness.get("/").text
        assert harness.get("/sales.csv").status_code == 503


def node(name, role="follower", applied_index=9, **fields):
    return status(name, role, applied_index=applied_index, **fields)


LEADER = node("a1", "leader", in_sync=("a1/da1", "a2/da2"))
WRITERS = [node(name, "writer", serving=True) for name in ("a1", "a2")]


@pytest.mark.parametrize(
    ("statuses", "unconfirmed", "expected"),
    [
        ([LEADER, node("a2")], (), ("a2", True)),
        ([LEADER, node("a2", applied_index=8)], (), ("a1", True)),
        ([node("a1", applied_index=8), node("a2")], (), ("a2", False)),
        ([node("a1", "leader", serving=False)], (), ("a1", False)),
        (WRITERS, ("a1",), ("a2", True)),
        (WRITERS, ("a2",), ("a1", True)),
        (WRITERS[:1], ("a1",), ("a1", False)),
    ],
)
def test_day_is_complete_only_from_a_node_that_has_every_acknowledged_payment(
    monkeypatch, statuses, unconfirmed, expected
):
    """A day's sales are labelled complete only if read from a node known to have every payment."""
    cluster = topology()
    by_name = {each.node: each for each in statuses}
    names = {each.peers: each.name for each in cluster.nodes}

    def stream(name, *_):
        behind = name in unconfirmed
        yield SalesChunk(name=name, windows=b"{}", revocations=b"{}", may_be_behind=behind)

    def connect(endpoint, options):
        name = names[endpoint.address]
        report = Mock(return_value=by_name[name])
        return MagicMock(status=report, confirm_leader=report, sales=partial(stream, name))

    monkeypatch.setattr(source, "Control", connect)
    monkeypatch.setattr(source, "StatusPoll", lambda nodes: Mock(ask=lambda timeout_s: by_name))
    monkeypatch.setattr(source, "_CATCH_UP_S", 0)
    with closing(source.SalesSource(lambda: cluster, Mock())) as reader:
        assert reader.read("M", date.min, lambda day: (day.name, day.is_complete)) == expected
