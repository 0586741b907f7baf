"""The keys and records under /kessai/<cluster>/."""

import pytest

from coordinator.records import (
    EventRecord,
    Keys,
    LeaderRecord,
    NodeObservation,
    NodeRecord,
    Reach,
    RecordError,
    ReportRecord,
)


@pytest.mark.parametrize("name", ["", "a/b"])
def test_etcd_key_names_must_be_non_empty_and_contain_no_slash(name: str) -> None:
    for make in (Keys, Keys("tokyo").node, Keys("tokyo").report):
        with pytest.raises(RecordError):
            make(name)


def test_leader_record_json_is_canonical_and_omits_the_epoch() -> None:
    record = LeaderRecord("a", "d", "east", "h:1", "life.1", epoch=99)
    data = record.to_json()
    assert data == b'{"disk":"d","endpoint":"h:1","node":"a","nonce":"life.1","site":"east"}'
    assert LeaderRecord.from_json(data) == LeaderRecord("a", "d", "east", "h:1", "life.1")


def test_unknown_field_in_a_node_record_is_ignored() -> None:
    record = NodeRecord("a", "d", "east", "h:1", "h:2", 12, "ok")
    data = record.to_json().replace(b"{", b'{"colour":"blue",')
    assert NodeRecord.from_json(data) == record


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b'{"node":1}', b"\xff"])
def test_invalid_json_decodes_to_no_leader_or_node_record(data: bytes) -> None:
    assert LeaderRecord.from_json(data) is None
    assert NodeRecord.from_json(data) is None


@pytest.mark.parametrize(
    ("at_ms", "source", "serial"), [(-1, "a", "1"), (1, "", "1"), (1, "a/b", "1"), (1, "a", "")]
)
def test_etcd_event_key_rejects_an_invalid_timestamp_source_or_serial(
    at_ms: int, source: str, serial: str
) -> None:
    """Building an event's etcd key raises `RecordError` for a bad time, source or serial number."""
    with pytest.raises(RecordError):
        Keys("tokyo").event(at_ms, source, serial)


def test_event_and_report_records_survive_a_json_round_trip() -> None:
    event = EventRecord(1, "a1", "a", "kind", 7, 12, "because")
    assert EventRecord.from_json(event.to_json()) == event
    report = ReportRecord(
        place="b",
        source="cb",
        at_ms=4,
        mode="manual",
        revision=5,
        active_site="a",
        unserved_ms=6,
        awaited=False,
        failover_ms=10,
        nodes=(NodeObservation("a1", "a", Reach.STALLS, 9, "NO_QUORUM"),),
        etcd="h:1",
        says="nothing to do",
        proposal="",
    )
    assert ReportRecord.from_json(report.to_json()) == report
    for data in (b"{}", report.to_json().replace(b'"stalls"', b'"sleeps"')):
        assert ReportRecord.from_json(data) is None
    assert EventRecord.from_json(b'{"at_ms": "1"}') is None
