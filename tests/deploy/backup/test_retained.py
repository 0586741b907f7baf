"""Reading the settings of the etcd that a restore replaces."""

import time
from unittest.mock import Mock

from msgspec.structs import replace

from coordinator.keyvalue import Unavailable
from deploy.backup import retained
from deploy.clusters.patience import patiently
from deploy.topology import DEFAULT, load


def test_silence_of_the_previous_etcd_leaves_the_new_one_its_whole_timeout(tmp_path, monkeypatch):
    topology, lines = replace(load(DEFAULT), tls="off"), []
    cluster = Mock(topology=topology, root=tmp_path, running=lambda: ["e1", "e2", "e3"])

    def time_out(*_):
        command.record_silence(Unavailable(), time.monotonic() - 10)
        raise Unavailable("timed out")

    monkeypatch.setattr(retained.etcd, "has_data", lambda _: True)
    monkeypatch.setattr(retained, "with_etcd", time_out)
    with patiently(10) as command:
        retained.read_stopped_etcd(cluster, retained.RetainedState(), lines.append)
        assert "timed out" in lines[-1]
        assert command.remaining_s == 10
