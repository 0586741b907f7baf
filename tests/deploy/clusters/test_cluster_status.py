"""Ctrl-C ends a query of the cluster's status, and never leaves its threads stuck."""

import signal
import threading

import pytest
from msgspec.structs import replace

from coordinator.keyvalue import Unavailable
from deploy.clusters import cluster_status, etcd_health
from deploy.clusters.node_client import StatusPoll
from deploy.clusters.patience import patiently
from deploy.signals import interrupt_on_signals
from deploy.topology import DEFAULT, load
from tests.waiting import LIMIT_S


def test_interrupt_ends_a_patient_query_without_stranding_a_lock_of_its_threads(monkeypatch):
    import_lock, polls = threading.Lock(), []

    def ask_while_importing(*_):
        polls.append("nodes")
        import_lock.acquire()
        signal.raise_signal(signal.SIGINT)
        import_lock.release()
        return {}

    def time_out(*_):
        raise Unavailable("timed out")

    monkeypatch.setattr(StatusPoll, "ask", ask_while_importing)
    monkeypatch.setattr(cluster_status, "with_etcd", time_out)
    monkeypatch.setattr(etcd_health, "diagnose", lambda *_: etcd_health.Health("refused"))
    with interrupt_on_signals(), patiently(LIMIT_S), pytest.raises(KeyboardInterrupt):
        cluster_status.fetch_status(replace(load(DEFAULT), tls="off"))
    assert (polls, import_lock.locked()) == (["nodes"], False)
