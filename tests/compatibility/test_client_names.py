"""Programs written against the released names of `loadtest.client` still run."""

import dataclasses
import pickle
import random

import grpc
from loadtest.client.exchange import Manner, NoAnswer
from loadtest.client.recorded import Asking, Surroundings
from loadtest.client.routing import Compass, Directory
from loadtest.client.transport import Lines, carry, monotonic_ms
from loadtest.client.wire import weigh

from loadtest.client.request import Request, Type
from tests.loadtest.fake_api import FakeSettlementApi


def test_a_payment_is_sent_with_the_old_arguments():
    with FakeSettlementApi(leader=1) as fake_api, Lines() as lines:
        compass = Directory(fake_api.endpoints).compass()
        asking = Asking(
            ask="T1/1",
            request=Request("M1", "T1", 20261123, 1, type=Type.SALE),
            intended_ms=0,
            compass=compass,
            manner=Manner(attempt_ms=9000),
            around=Surroundings(monotonic_ms, random.random, lambda line: None),
        )
        carry(asking=asking, lines=lines, heard=lambda asking: None)
    assert (asking.ask, asking.over, asking.word.answer.response_code) == ("T1/1", True, "00")
    assert isinstance(compass, Compass)
    assert compass.led == fake_api.endpoints[1]


def test_old_value_classes_compare_match_copy_and_pickle():
    given = weigh(grpc.StatusCode.DEADLINE_EXCEEDED, "", b"").given
    assert given == NoAnswer(silent=True) != NoAnswer()
    assert isinstance(given, NoAnswer)
    manner = dataclasses.replace(Manner(doubt_ms=1), attempt_ms=2)
    assert pickle.loads(pickle.dumps(manner)) == Manner(2, doubt_ms=1)


def test_an_override_of_an_old_method_is_still_called():
    class Pinned(Compass):
        def after(self, endpoint, now_ms):
            return super().after(endpoint, now_ms).upper()

    assert Pinned.fresh(("a", "b")).next_endpoint("a", 0) == "B"


def test_an_old_method_can_be_overridden_by_a_mixin():
    class Pin:
        def after(self, endpoint, now_ms):
            return "pinned"

    class Pinned(Pin, Compass):
        pass

    assert Pinned.fresh(("a", "b")).next_endpoint("a", 0) == "pinned"


def test_an_override_of_send_sees_every_attempt():
    attempts = []

    class Traced(Lines):
        def send(self, asking, send, within_ms):
            attempts.append(send.attempt)
            return super().send(asking=asking, send=send, within_ms=within_ms)

    with FakeSettlementApi(leader=1) as fake_api, Traced() as lines:
        asking = Asking(
            "T1/1",
            Request("M1", "T1", 20261123, 1, type=Type.SALE),
            intended_ms=0,
            compass=Compass.fresh(fake_api.endpoints),
            manner=Manner(),
            around=Surroundings(monotonic_ms, random.random, lambda line: None),
        )
        carry(asking, lines)
    assert len(attempts) == asking.last.attempts > 1
