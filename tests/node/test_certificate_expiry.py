"""Approaching certificate expiry reaches the node's status, its metrics and the alarms."""

import time

import pytest

from coordinator.tls.connections import Credentials
from coordinator.tls.names import Role
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import node_status
from deploy.operations.alarms import alarms
from deploy.tls import certificates
from deploy.topology import find
from kessai_wire.control_pb2 import NodeStatus
from node.certificate_expiry import FORGET_S, REFRESH_S, ExpiryMonitor
from node.metrics import Metrics
from tests.node.test_metrics import read

ONE_SITE = find("one-site-3node")
EXPIRY = "kessai_certificate_expiry_timestamp_seconds"


class Leader:
    def __init__(self, folder):
        certificates.create(folder, ONE_SITE)
        self.folder, self.now = folder, 0.0
        self.tls = Credentials(folder / "a1")
        self.monitor = ExpiryMonitor(self.tls, lambda: self.now)
        self.metrics = Metrics(self.status, lambda: (0, 0.0))

    def status(self):
        self.now += REFRESH_S
        return self.monitor.add_to(NodeStatus(node="a1", site="a", role="leader", serving=True))

    def alarms(self):
        """Return the messages of the certificate expiry alarms that the node's status raises."""
        sight = ClusterStatus(
            ONE_SITE, {"a1": node_status(self.status())}, at_ms=int(time.time() * 1000)
        )
        return [each.sentence for each in alarms(sight) if each.kind == "certificate-expiring"]

    def issue_and_call(self, role, name, days):
        """Issue a client certificate valid for `days`, and present it to the node."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(certificates, "DAYS", days)
            own = certificates.issue(self.folder, "one-site", role, name)
        return self.tls.identify((own / "certificate.pem").read_bytes())


def test_expiring_node_certificate_raises_an_alarm_until_it_is_renewed(tmp_path):
    leader = Leader(tmp_path)
    until = leader.issue_and_call(Role.NODE, "a1", 13).until
    assert leader.alarms() == [f"the TLS certificate of a1 expires on {until:%Y-%m-%d} (UTC)"]
    assert read(leader.metrics, EXPIRY, certificate="node") == until.timestamp()
    leader.issue_and_call(Role.NODE, "a1", 15)
    assert leader.alarms() == []


def test_an_expiring_ca_raises_an_alarm(tmp_path, monkeypatch):
    monkeypatch.setattr("deploy.tls.authority.CA_DAYS", 3)
    (alarm,) = Leader(tmp_path).alarms()
    assert alarm.startswith("a CA certificate trusted by a1 expires")


def test_expiring_client_certificates_are_reported_until_renewed_revoked_or_unused(tmp_path):
    leader = Leader(tmp_path)
    peers = [leader.issue_and_call(Role.TERMINAL, f"M42/T{days}", days) for days in (4, 3, 2, 1)]
    leader.tls.register_stream(peers[0], lambda: None)
    assert read(leader.metrics, "kessai_client_certificates_expiring") == 4
    leader.issue_and_call(Role.TERMINAL, "M42/T1", 90)
    assert leader.alarms()[0].endswith("3, starting with terminal/M42/T2")
    leader.tls.revoke({"terminal/M42/T2": peers[2].since})
    assert leader.alarms()[0].endswith("2, starting with terminal/M42/T3")
    leader.now += FORGET_S
    assert leader.alarms()[0].endswith("1, starting with terminal/M42/T4")  # its stream is open


def test_certificate_expiry_metric_is_absent_without_tls():
    assert read(Metrics(NodeStatus, lambda: (0, 0.0)), EXPIRY, certificate="node") is None
