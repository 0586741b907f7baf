"""A peer's signature is verified once, and everything else about its certificate on each call."""

import resource
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from coordinator.tls import connections
from coordinator.tls.connections import CACHE_S, Credentials
from coordinator.tls.names import SHOPS_CA, CertificateError, Role
from coordinator.tls.peers import VerifiedPeers
from coordinator.tls.trust import TrustStore
from deploy.tls import authority, certificates
from deploy.topology import find

TOPOLOGY = find("one-site-3node")


class Leader:
    """A node's credentials, with a clock that the test sets and a list of the verified names."""

    def __init__(self, folder, monkeypatch):
        certificates.create(folder, TOPOLOGY)
        self.folder = folder
        self.tls = Credentials(folder / "a1")
        self.now_s = 0.0
        self.verified = []
        verify = TrustStore.verify

        def record(trust, certificate):
            holder = verify(trust, certificate)
            self.verified.append(holder.name)
            return holder

        monkeypatch.setattr(TrustStore, "verify", record)
        monkeypatch.setattr(connections, "time", SimpleNamespace(monotonic=lambda: self.now_s))

    def issue(self, name):
        ca = authority.load_ca(self.folder / SHOPS_CA)
        pair = authority.sign(ca, TOPOLOGY.cluster, Role.TERMINAL, name, hosts=(), days=30)
        return pair.certificate_pem


@pytest.fixture
def leader(tmp_path, monkeypatch):
    return Leader(tmp_path, monkeypatch)


def limit_open_files(monkeypatch, limit):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))


def test_fleet_that_fills_the_open_file_limit_is_verified_once(leader, monkeypatch):
    limit_open_files(monkeypatch, 65_536)
    holder = leader.tls.identify(leader.issue("M1/T1"))
    verified = []
    monkeypatch.setattr(VerifiedPeers, "_verify", lambda _, pem: verified.append(pem) or holder)
    peers = VerifiedPeers(leader.tls.reload())
    fleet = [str(number) for number in range(65_536)]
    for pem in fleet + fleet:
        assert peers.find(pem) or peers.add(pem)
    assert verified == fleet


def test_full_cache_keeps_the_certificates_in_use_and_drops_the_others(leader, monkeypatch):
    limit_open_files(monkeypatch, 4)
    busy = leader.issue("M1/BUSY")
    visitors = [leader.issue(f"M1/T{number}") for number in range(8)]
    for visitor in [*visitors, visitors[0]]:
        leader.tls.identify(busy)
        leader.tls.identify(visitor)
    assert leader.verified.count("M1/BUSY") == 1
    assert leader.verified.count("M1/T0") == 2


def test_certificate_in_use_is_reported_hourly_and_only_an_unused_one_is_forgotten(leader):
    busy = leader.issue("M1/BUSY")
    idle = leader.issue("M1/IDLE")
    leader.tls.identify(idle)
    reported = []
    leader.tls.on_peer = reported.append
    for _ in range(3):
        leader.now_s += CACHE_S
        leader.tls.identify(busy)
        leader.tls.identify(busy)
    assert [peer.name for peer in reported] == ["M1/BUSY"] * 3
    leader.tls.identify(idle)
    assert leader.verified == ["M1/IDLE", "M1/BUSY", "M1/IDLE"]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("idle_s", [0, CACHE_S])
@pytest.mark.parametrize("cause", ["revoked", "expired", "not issued by"])
def test_verified_certificate_is_rejected_once_it_is_invalid(leader, monkeypatch, cause, idle_s):
    pem = leader.issue("M1/T1")
    holder = leader.tls.identify(pem)
    if cause == "revoked":
        leader.tls.revoke({holder.holder: datetime.now(UTC)})
    elif cause == "expired":
        later = holder.until + timedelta(seconds=1)
        monkeypatch.setattr(connections, "datetime", SimpleNamespace(now=lambda _: later))
    else:
        replace_merchant_ca(leader)
        leader.now_s += connections.RELOAD_S
    leader.now_s += idle_s
    with pytest.raises(CertificateError, match=cause):
        leader.tls.identify(pem)


def test_certificate_of_a_new_ca_is_accepted_at_once(leader):
    leader.tls.identify(leader.issue("M1/T1"))
    replace_merchant_ca(leader)
    assert leader.tls.identify(leader.issue("M1/T2")).name == "M1/T2"


def replace_merchant_ca(leader):
    for path in [*leader.folder.glob("shops-ca.*"), leader.folder / "gateway/certificate.pem"]:
        path.unlink()
    certificates.create(leader.folder, TOPOLOGY)
