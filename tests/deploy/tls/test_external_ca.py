"""Certificates from the user's own CA, and the certificate runbook run as written."""

import os
import re
import shutil
import ssl
import subprocess
import sys
from urllib.request import urlopen

import grpc
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from coordinator.keyvalue import EtcdRequestError
from coordinator.tls.connections import Credentials
from coordinator.tls.names import CertificateError, Role
from deploy.clusters.cluster_status import with_etcd
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.tls import certificates
from deploy.tls.checks import check_all
from deploy.topology import find
from kessai import main
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from tests import pki
from tests.deploy import small
from tests.node.api.fake_server import sale
from tests.waiting import until

ONE_SITE = find("one-site-3node")


@pytest.fixture(scope="module")
def issued(tmp_path_factory):
    folder = tmp_path_factory.mktemp("openssl")
    pki.issue_with_openssl(folder)
    return folder


@pytest.fixture
def company(issued, tmp_path):
    return shutil.copytree(issued / "company", tmp_path / "company")


def prepare(folder):
    Folder(folder.parent / "root").prepare(replace(ONE_SITE, tls=str(folder)), in_use=False)


@pytest.mark.soak
def test_cluster_approves_payments_with_external_ca_certificates_left_unchanged(company, tmp_path):
    before = pki.snapshot(company)
    topology = replace(small.topology("one-site"), tls=str(company))
    topology = replace(topology, etcd=topology.etcd[:1])
    with ProcessCluster(topology, tmp_path / "root", owned=True) as cluster:
        cluster.start()
        leader = small.leading(cluster)
        address = topology.terminal_endpoints[leader.node]
        with grpc.secure_channel(address, Credentials(company / "gateway").channel()) as channel:
            assert SettlementStub(channel).Settle(sale(), timeout=60).outcome == pb.OUTCOME_APPROVED
        (metrics,) = (node.metrics for node in topology.nodes if node.name == leader.node)
        context = topology.credentials().client_context()

        def scrape():
            with urlopen(f"https://{metrics}/metrics", timeout=60, context=context) as response:
                return response.read().decode()

        until(lambda: "kessai_etcd_reachable 1.0" in scrape())
        page, documented = scrape(), (pki.ROOT / "docs/operations/metrics.md").read_text()
        of_this_node = documented.partition("### PostgreSQL engine")[0]
        of_this_node = re.sub(r"(?s)### Acquirer links.*?###", "", of_this_node)  # it has none
        for name in ("process_open_fds", *re.findall(r"kessai_\w+", of_this_node)):
            # No service window is open, so that gauge has no sample.
            assert (f"# TYPE {name}" if name == "kessai_window_open" else f"\n{name}") in page
        assert 'kessai_refused_total{reason="key_reused"} 0.0' in page
        assert 'kessai_settlements_total{outcome="declined",service="e_money"} 0.0' in page

        # The gateway's CA has the same root as the cluster's, but etcd does not accept it.
        shutil.copytree(company / "gateway", tmp_path / "merchant/operator")
        with pytest.raises(EtcdRequestError):
            with_etcd(
                replace(topology, tls=str(tmp_path / "merchant")), lambda etcd: etcd.list("/")
            )
        cluster.stop(["e1"])
        until(lambda: "kessai_etcd_reachable 0.0" in scrape())
    assert pki.snapshot(company) == before


@pytest.mark.soak(ci=True)
def test_replication_port_rejects_a_certificate_from_a_sibling_intermediate_ca(company):
    """A certificate from another intermediate of the same root CA cannot pose as a node."""
    assert pki.handshake(Credentials(company / "a2"), Credentials(company / "a1")) == "node/a2"
    with pytest.raises(ssl.SSLCertVerificationError):
        pki.handshake(Credentials(company / "gateway"), Credentials(company / "a1"))


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("trusted", [("root",), ("cluster-ca", "root"), ("cluster-ca", "shops-ca")])
def test_cluster_ca_bundle_that_admits_terminals_to_etcd_is_refused(issued, company, trusted):
    """The cluster's trusted CAs must not include one that also issues terminal certificates."""
    assert all(finding.ok for finding in check_all(company, ONE_SITE))
    bundle = b"".join((issued / f"pki/{name}.pem").read_bytes() for name in trusted)
    (company / "e2/cluster-ca.pem").write_bytes(bundle)
    assert [str(each.holder) for each in check_all(company, ONE_SITE) if not each.ok] == ["etcd/e2"]
    with pytest.raises(CertificateError, match="terminals could write to etcd"):
        prepare(company)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("parts", "message"),
    [
        (("a1.pem",), "own private key"),
        (("a2.key", "a1.pem"), "own private key"),
        (("a1.key",), "no valid PEM certificate"),
        (("a2.key", "a2.pem"), "was issued to node/a2"),
        (("a1.key", "cluster-ca.pem", "a1.pem"), "expected one URI SAN"),
    ],
)
def test_up_explains_a_wrongly_assembled_certificate_file(issued, company, parts, message):
    content = b"".join((issued / "pki" / name).read_bytes() for name in parts)
    (company / "a1/certificate.pem").write_bytes(content)
    with pytest.raises(CertificateError, match=f"node/a1: .*{message}"):
        prepare(company)


@pytest.mark.soak(ci=True)
def test_node_refuses_to_start_if_it_trusts_a_root_ca_shared_with_terminals(
    issued, company, tmp_path
):
    root = Folder(tmp_path / "root")
    root.prepare(replace(small.topology("one-site"), tls=str(company)), in_use=False)
    with (company / "a1/cluster-ca.pem").open("ab") as bundle:
        bundle.write((issued / "pki/root.pem").read_bytes())
    command = [sys.executable, "-m", "node", root.settings("a1")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 2
    assert "terminals could write to etcd" in done.stderr


def test_up_explains_a_certificate_without_the_required_address_or_key_usage(tmp_path):
    holders = [
        each._replace(hosts=()) if each.name == "a1" else each
        for each in certificates.holders(ONE_SITE)
    ]
    pki.issue_as_a6be0eb(tmp_path, holders, usages=pki.BOTH_USAGES[:1])
    with pytest.raises(CertificateError, match=r"a1: .* name for 127.0.0.1\n.*a2: .* serverAuth"):
        prepare(tmp_path)


@pytest.mark.parametrize("exists", [False, True])
def test_up_creates_certificates_in_a_new_directory_but_does_not_replace_lost_ones(
    tmp_path, exists
):
    folder = tmp_path / "tls"
    if exists:
        folder.mkdir()
    prepare(folder)
    assert {each.message for each in check_all(folder, ONE_SITE)} == {"ok"}
    shutil.rmtree(folder)
    with pytest.raises(CertificateError, match="kessai certificates create"):
        prepare(folder)
    assert not folder.exists()


def test_added_node_gets_a_certificate_without_changing_existing_certificates(tmp_path):
    folder = tmp_path / "tls"
    folder.mkdir()
    pki.issue_as_a6be0eb(folder, [e for e in certificates.holders(ONE_SITE) if e.name != "a3"])
    before = pki.snapshot(folder)
    Folder(tmp_path / "root").check_certificates(replace(ONE_SITE, tls=str(folder)))
    assert pki.snapshot(folder) == before
    prepare(folder)
    del before[folder]  # its modification time
    assert before.items() < pki.snapshot(folder).items()
    assert pki.handshake(Credentials(folder / "a3"), Credentials(folder / "a1")) == "node/a3"


@pytest.mark.soak(ci=True)
def test_missing_server_certificate_is_an_error_if_there_is_no_ca_key_to_issue_it(company):
    shutil.rmtree(company / "a3")
    before = pki.snapshot(company)
    with pytest.raises(CertificateError, match="node/a3"):
        prepare(company)
    assert pki.snapshot(company) == before


@pytest.mark.parametrize("keep_keys", [True, False])
def test_up_leaves_a_complete_certificate_directory_unchanged_with_or_without_ca_keys(
    tmp_path, keep_keys
):
    certificates.create(tmp_path / "tls", ONE_SITE)
    for key in () if keep_keys else (tmp_path / "tls").glob("*.key"):
        key.unlink()
    before = pki.snapshot(tmp_path / "tls")
    prepare(tmp_path / "tls")
    assert pki.snapshot(tmp_path / "tls") == before


@pytest.mark.soak(ci=True)
def test_certificates_from_an_external_ca_are_not_overwritten_by_create_or_issue(company):
    before = pki.snapshot(company)
    with pytest.raises(CertificateError, match="left unchanged"):
        certificates.create(company, ONE_SITE)
    with pytest.raises(CertificateError, match="left unchanged"):
        certificates.issue(company, "one-site", Role.GATEWAY, "all")
    assert pki.snapshot(company) == before


@pytest.mark.soak(ci=True)
def test_certificate_can_be_issued_with_the_key_of_an_rsa_intermediate_ca(issued, company):
    for path in issued.glob("pki/*-ca.*"):
        shutil.copy(path, company)
    own = Credentials(certificates.issue(company, "one-site", Role.OPERATOR, "night"))
    assert pki.handshake(own, Credentials(company / "a1"), strict=True) == "operator/night"
    assert (company / "cluster-ca.pem").read_bytes() == (issued / "pki/cluster-ca.pem").read_bytes()


def test_a_cutover_is_not_planned_without_certificates_for_the_new_servers(tmp_path):
    old, windows = tmp_path / "old.toml", tmp_path / "windows.toml"
    old.write_text(
        'tls = "tls"\n' + small.on_free_ports(pki.ROOT / "deploy/topologies/legacy-2node.toml")
    )
    certificates.create(tmp_path / "tls", find(str(old)))
    (tmp_path / "tls" / "cluster-ca.key").unlink()
    page = (pki.ROOT / "docs/services.md").read_text()
    blocks = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    windows.write_text(next(each for each in blocks if "renewal-2" in each))
    command = f"cutover plan -t {old} --to renewed-3node --windows {windows} --window renewal-2"
    result = CliRunner().invoke(main, command)
    assert result.exit_code == 1
    assert "b3/certificate.pem: No such file" in result.output


LAUNCHER = f"""#!{sys.executable}
import pathlib, deploy.local.started
deploy.local.started.CLUSTERS = pathlib.Path("clusters").resolve()
import kessai
kessai.main()
"""


@pytest.mark.soak
def test_certificate_runbook_works_as_written(tmp_path):
    """All shell commands of the certificate runbook succeed when run in order.

    The runbook's commands are run with only the ports and state directory changed.
    """
    sample = "deploy/topologies/one-site-3node.toml"
    topology = small.on_free_ports(pki.ROOT / sample)
    (tmp_path / sample).parent.mkdir(parents=True)
    (tmp_path / sample).write_text(topology)
    (tmp_path / "kessai").write_text(LAUNCHER)
    (tmp_path / "kessai").chmod(0o700)
    metrics = re.findall(r'metrics = "(.*)"', topology)[0]
    script = "".join(pki.SHELL_BLOCKS).replace("127.0.0.1:7301", metrics)
    done = subprocess.run(
        ["bash", "-exc", f"trap './kessai down -t cluster.toml' EXIT\n{script}"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": f"{pki.ROOT}:{pki.ROOT / 'proto'}", "no_proxy": "*"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-3000:]
    assert "kessai_serving" in done.stdout
    assert done.stdout.count("terminal/M42/T7 revoked: not renewed") == 4
