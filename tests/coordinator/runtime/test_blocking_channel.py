"""An interrupt at the start of a call leaves a backup and the clients of nodes and etcd usable."""

import signal
import socket
from contextlib import closing, suppress

import grpc._channel
import pytest

from coordinator.etcd.admin import EtcdAdmin
from coordinator.keyvalue import Unavailable
from coordinator.runtime.interrupts import interrupts_held
from deploy.backup.source import ClusterSource, NodeError
from deploy.clusters.node_client import Control, ControlError
from deploy.signals import interrupt_on_signals
from deploy.topology import Endpoint
from loadtest.drills.runner import DrillTimeout, time_limit
from tests.waiting import LIMIT_S

CALLS = {
    "future": Control.status,
    "blocking": Control.windows,
    "stream": lambda control: list(control.export()),
}


@pytest.fixture
def address():
    """A port that refuses connections. The time limit ends a test that hangs."""
    with socket.socket() as closed, interrupt_on_signals(), time_limit(LIMIT_S):
        closed.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{closed.getsockname()[1]}"


def interrupt_next_call(monkeypatch, number):
    """Send a signal when gRPC has started a call, but does not collect its events yet."""
    collect = grpc._channel._run_channel_spin_thread

    def interrupt_and_collect(state):
        monkeypatch.setattr(grpc._channel, "_run_channel_spin_thread", collect)
        signal.raise_signal(number)
        collect(state)

    monkeypatch.setattr(grpc._channel, "_run_channel_spin_thread", interrupt_and_collect)


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize(
    ("number", "raised"),
    [
        (signal.SIGINT, KeyboardInterrupt),
        (signal.SIGTERM, KeyboardInterrupt),
        (signal.SIGALRM, DrillTimeout),
    ],
)
def test_node_client_still_calls_and_closes(address, monkeypatch, call, number, raised):
    with Control(Endpoint(address)) as control:
        interrupt_next_call(monkeypatch, number)
        with pytest.raises(raised):
            call(control)
        with pytest.raises(ControlError, match="unavailable"):
            call(control)


def test_etcd_client_ends_its_call(address, monkeypatch):
    admin = EtcdAdmin([address], None)
    interrupt_next_call(monkeypatch, signal.SIGINT)
    with pytest.raises(KeyboardInterrupt):
        admin.enable_auth()
    with pytest.raises(Unavailable):
        admin.enable_auth()


def test_backup_source_still_calls_and_closes(address, monkeypatch):
    with closing(ClusterSource({"a1": Endpoint(address)})) as source:
        interrupt_next_call(monkeypatch, signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            source.discover()
        with pytest.raises(NodeError, match="no node responded"):
            source.discover()


def test_holding_restores_the_handlers():
    numbers = signal.SIGINT, signal.SIGTERM, signal.SIGALRM
    before = list(map(signal.getsignal, numbers))
    with suppress(ValueError), interrupts_held():
        assert list(map(signal.getsignal, numbers)) != before
        raise ValueError
    assert list(map(signal.getsignal, numbers)) == before
