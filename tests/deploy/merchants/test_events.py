"""Which notices a history of service windows produces."""

import pytest
from msgspec.structs import replace

from deploy.merchants.notices.events import Cursor, Event, Kind, advance
from deploy.merchants.notices.message import Message
from deploy.merchants.wording import instructions
from deploy.operations.service_windows import postponed
from node.ledger.commands import Service
from node.ledger.registry import Channel, Contact
from node.ledger.windows import Act, Revision, Stop, Windows
from tests.deploy.merchants.samples import FIRST, HOUR_MS, SECOND

START, END = FIRST.start_ms, FIRST.end_ms
ANNOUNCED = Revision(START - 100, Windows(1, (FIRST,)))
LONGER, CUT_SHORT = replace(FIRST, end_ms=END + HOUR_MS), replace(FIRST, end_ms=START + 1)
MUCH_LATER = END + 1000 * HOUR_MS


@pytest.mark.parametrize(
    ("at_ms", "schedule", "kinds"),
    [
        (START - 1, Windows(2, (replace(FIRST, passes=("TEST",)),)), "started ended"),
        (START - 1, Windows(2), "cancelled"),
        (START - 1, Windows(2, (postponed(FIRST),)), "changed started ended"),
        (START - 1, Windows(2, (), FIRST), "rolled_back"),
        (START, Windows(2, (LONGER,)), "started extended ended"),
        (START + 5, Windows(2, (CUT_SHORT,)), "started ended"),
        (START + 5, Windows(2, (CUT_SHORT,), FIRST), "started ended rolled_back"),
        (END, Windows(2), "started ended"),
        (END + 1, Windows(2, (LONGER,)), "started ended started ended"),
        (END + 1, Windows(2, (postponed(FIRST),)), "started ended announced started ended"),
    ],
)
def test_service_window_events_are_the_same_whenever_the_notice_sender_polls(
    at_ms, schedule, kinds
):
    """Merchants get the same maintenance notices however often or late the sender polls."""
    history = [ANNOUNCED, Revision(at_ms, schedule)]
    _, at_once = advance(Cursor(), history, MUCH_LATER)
    assert [each.kind for each in at_once] == ["announced", *kinds.split()]
    assert len({each.key for each in at_once}) == len(at_once)
    for poll_ms in (START - 2, START - 1, START, START + 3, END - 1, END, END + 1):
        seen = [each for each in history if each.at_ms <= poll_ms]
        cursor, first = advance(Cursor(), seen, poll_ms)
        assert first + advance(cursor, history[len(seen) :], MUCH_LATER)[1] == at_once


def test_window_extended_after_its_end_notice_gets_new_start_and_end_notices():
    """If finished maintenance is reopened, merchants are told of its start and end again."""
    cursor, _ = advance(Cursor(), [ANNOUNCED], END)
    _, events = advance(cursor, [Revision(END - 1, Windows(2, (LONGER,)))], MUCH_LATER)
    assert [each.kind for each in events] == ["started", "ended"]


def test_service_window_in_the_past_is_not_announced():
    assert advance(Cursor(), [replace(ANNOUNCED, at_ms=END)], MUCH_LATER)[1] == []


@pytest.mark.parametrize(
    ("kind", "language", "present", "absent"),
    [
        (Kind.ANNOUNCED, "en", "2017-06-12 00:00 – 04:30 JST\nSales site\n", "予備日"),
        (Kind.STARTED, "ja", "01:30 – 04:30 JST\n決済・日計・中間計（全サービス）", "cash"),
        (Kind.EXTENDED, "", "手書売上票", "PHONE"),
        (Kind.CANCELLED, "", "will not apply", "cash"),
        (Kind.ENDED, "en", "2017-06-12 00:00 – 04:30 JST\nSales site\n", "Reserve date"),
        (Kind.ENDED, "ja", "決済・日計・中間計（全サービス）", "現金"),
        (Kind.ROLLED_BACK, "", "reserve date, starting at 2017-06-26 00:00 JST", "01:30"),
    ],
)
def test_merchant_notice_gives_outage_hours_and_fallbacks_in_the_contacts_language(
    kind, language, present, absent
):
    contact = Contact(Channel.FAX, "0300000001")
    body = Message("id", Event(kind, START, 1, SECOND), "M", "", language, contact).body()
    assert present in body
    assert absent not in body


@pytest.mark.parametrize("service", [Service.E_MONEY, Service.CREDIT])
def test_merchant_instructions_mention_transit_ic_cards_only_when_e_money_stops(service):
    """Maintenance notices mention transit cards only if the e-money service is affected."""
    [line] = instructions(Stop(0, (Act.CLOSE,), (service,)))
    assert ("transit IC" in line.en) == ("交通系IC" in line.ja) == (service is Service.E_MONEY)


@pytest.mark.parametrize("through_ms", [1, MUCH_LATER])
def test_notices_continue_after_the_time_was_set_back(through_ms):
    stamped_ahead = replace(ANNOUNCED, at_ms=MUCH_LATER)
    cursor, events = advance(Cursor(Windows(), through_ms), [stamped_ahead], START - 1)
    events += advance(cursor, [], END)[1]
    assert [each.kind for each in events] == [Kind.ANNOUNCED, Kind.STARTED, Kind.ENDED]
