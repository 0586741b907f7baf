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


def test_client_sends_a_payment_through_its_deprecated_names_and_arguments():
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


def test_deprecated_client_classes_support_equality_isinstance_replace_and_pickle():
    given = weigh(grpc.StatusCode.DEADLINE_EXCEEDED, "", b"").given
    assert given == NoAnswer(silent=True) != NoAnswer()
    assert isinstance(given, NoAnswer)
    manner = dataclasses.replace(Manner(doubt_ms=1), attempt_ms=2)
    assert pickle.loads(pickle.dumps(manner)) == Manner(2, doubt_ms=1)


def test_renamed_client_method_calls_a_subclass_override_of_its_old_name():
    class Pinned(Compass):
        def after(self, endpoint, now_ms):
            return super().after(endpoint, now_ms).upper()

    assert Pinned.fresh(("a", "b")).next_endpoint("a", 0) == "B"


def test_renamed_client_method_calls_a_mixin_override_of_its_old_name():
    class Pin:
        def after(self, endpoint, now_ms):
            return "pinned"

    class Pinned(Pin, Compass):
        pass

    assert Pinned.fresh(("a", "b")).next_endpoint("a", 0) == "pinned"


def test_client_calls_a_subclass_override_of_send_for_every_attempt():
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
