"""The `[[acquirers]]` tables: what is accepted, each refusal, and what the processes receive."""

import io
import json
import ssl
import tarfile
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from coordinator.runtime.settings import dump
from deploy import topology
from deploy.acquirer import settings as acquirer_settings
from deploy.clusters import ClusterError
from deploy.hosts.archive import host_archive
from deploy.inputs.values import InputError
from deploy.local.docker import compose
from deploy.local.folder import Folder
from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.state import PROJECT
from deploy.tls import authority, certificates
from deploy.tls.checks import check_acquirers
from deploy.topology import TopologyError, find, with_certificates
from deploy.topology.acquirers import Acquirer, SiteAddresses, check_files, simulate_all
from deploy.topology.toml_file import topology_toml
from kessai_wire.control_pb2 import AcquirerStatus
from node import settings
from node.acquirers.certificates import LinkExpiry
from tests.compatibility.command_line import kessai
from tests.node.acquirers.sockets import write_certificate

STAGING = PROJECT / "deploy/hosts/staging.toml"
CARDS = {"name": "cards", "address": "127.0.0.1:7901", "services": ["credit"]}
OTHER = CARDS | {"name": "other", "address": "127.0.0.1:7902"}
BOTH = {"services": ["credit", "dcc"]}
REAL = CARDS | {
    "address": "198.18.9.1:8583",
    "ca": "ca.pem",
    "certificate": "c.pem",
    "key": "k.pem",
}


@pytest.fixture
def load(tmp_path):
    """Load a topology with these acquirer tables added, beside the PEM files that `REAL` names."""
    pair = authority.generate_ca("acquirer")
    for name, content in (("ca", pair.certificate_pem), ("c", pair.certificate_pem)):
        (tmp_path / f"{name}.pem").write_bytes(content)
    (tmp_path / "k.pem").write_bytes(pair.key_pem)

    def load_tables(*tables, base=topology.FOLDER / "postgres-3node.toml"):
        lines = [base.read_text()]
        for table in tables:
            lines += ["[[acquirers]]", *(f"{key} = {json.dumps(v)}" for key, v in table.items())]
        (tmp_path / "mine.toml").write_text("\n".join(lines))
        return topology.load(tmp_path / "mine.toml")

    return load_tables


@pytest.mark.parametrize(
    ("tables", "named"),
    [
        ([CARDS, OTHER], "cards and other both take CREDIT"),
        ([CARDS | {"brands": ["JCB"]}, OTHER | {"brands": ["jcb"]}], "payments of jcb"),
        ([CARDS, CARDS | {"services": ["dcc"]}], "'cards' is taken"),
        ([CARDS | {"name": "a1"}], "'a1' is taken"),
        ([CARDS | {"services": ["e-money"]}], "E_MONEY cannot have an acquirer"),
        ([CARDS | {"services": []}], "services of cards"),
        ([CARDS | {"brands": ["*"]}], "brands"),
        ([CARDS | {"codes.repeat": ["00"]}], "codes.repeat of cards: .* other than 00"),
        ([CARDS | {"codes.repeat": ["9"]}], "codes.repeat.*two digits"),
        ([CARDS | {"codes.repeat": ["25"]}], "25 cannot be in codes.repeat as well"),
        ([CARDS | {"codes.approved": ["05"]}], "unknown key"),
        ([CARDS | {"codes.uncertain": ["09", "68", "19", "94", "96"]}], "must keep 91"),
        ([CARDS | {"codes.conditional": []}], "must keep 08, 10"),
        ([CARDS | {"codes.nothing_to_reverse": ["52"]}], "with 52 would go unreported"),
        ([CARDS | {"codes.duplicate": ["05"]}], "with 05 would go unreported"),
        ([CARDS | {"framing.length_encoding": "ascii"}], "ASCII length needs at least 4"),
        ([CARDS | {"framing.header": "600"}], "pairs of hexadecimal digits"),
        ([CARDS | {"network.echo": "002"}], "different code for each function"),
        ([CARDS | {"fields.number": 127}], "127 needs either `length`, or `prefix`"),
        ([CARDS | {"fields.number": 4, "fields.length": 10}], "needs length = 12"),
        ([CARDS | {"fields.number": 48, "fields.prefix": 2}], "prefix of at least 3"),
        ([CARDS | {"fields.number": 2, "fields.prefix": 2, "fields.value": "4"}], "card data"),
        ([CARDS | {"fields.number": 18, "fields.length": 4, "fields.value": "59"}], "not fit"),
        ([CARDS | {"address": ""}], "address of cards"),
        ([CARDS | {"address": "198.18.9.1:8583"}], "needs TLS"),
        ([CARDS | {"certificate": "c.pem"}], "certificate of cards: needs `ca`"),
        ([CARDS | {"simulation.latency_ms": 1}], "needs simulated = true"),
        ([CARDS | {"simulated": True, "simulation.decline_rate": 5}], "decline_rate"),
        ([CARDS | {"simulated": True, "ca": "ca.pem"}], "ca of cards"),
        ([CARDS | {"simulated": True, "address": "localhost:7901"}], "loopback IP address"),
        ([CARDS | {"address": "127.0.0.1:7101"}], "terminals of a1"),
        ([CARDS | {"address": "127.0.0.1:7701", "simulated": True}], "PostgreSQL of a1"),
        (
            [CARDS, CARDS | {"name": "other", "services": ["dcc"], "simulated": True}],
            "already used for the test acquirer other",
        ),
    ],
)
def test_invalid_acquirer_is_refused_with_its_cause(load, tables, named):
    with pytest.raises(TopologyError, match=named):
        load(*tables)


def test_brand_route_may_overlap_a_route_for_all_brands(load):
    links = load(CARDS, OTHER | {"brands": "JCB"}).settings("a1", Path("data")).acquirers
    assert [each.brands for each in links] == [(), ("JCB",)]


def test_topology_keys_have_the_defaults_of_the_node_settings(load):
    expected = settings.Acquirer("cards", CARDS["address"], ("CREDIT",))
    assert load(CARDS).settings("a1", Path("data")).acquirers == (expected,)


def test_files_of_a_topology_without_acquirers_do_not_mention_them():
    plain = find("renewed-3node")
    assert b"acquirer" not in dump(plain) + dump(plain.settings("a1", Path("data")))


def test_built_in_topology_is_the_default_one_with_the_standard_acquirers():
    assert replace(find("renewed-acquirers"), cluster="renewed") == find("renewed-3node+acquirers")


def test_acquirers_survive_storing_as_json_and_as_toml(load, tmp_path):
    contrary = {"services": ["dcc"], "simulated": True, "simulation.detects_duplicates": True}
    loaded = load(REAL, OTHER | contrary)
    (tmp_path / "again.toml").write_bytes(topology_toml(loaded))
    assert topology.decode(dump(loaded)) == topology.load(tmp_path / "again.toml") == loaded


@pytest.mark.parametrize("tls", ["", "off"])
def test_test_acquirer_follows_the_nodes_assumptions_unless_contradicted(load, tmp_path, tls):
    assumed = {"simulated": True, "repeats": True, "remembers_reversals": True}
    loaded = replace(load(CARDS | assumed | {"simulation.detects_duplicates": False}), tls=tls)
    folder = Folder(tmp_path / "cluster")
    folder.prepare(with_certificates(loaded, folder.root), in_use=False)
    server = acquirer_settings.load(folder.settings("cards"))
    (link,) = settings.load(folder.settings("a1")).acquirers
    assert (link.repeats, server.behaviour.detects_duplicates) == (True, False)
    assert server.behaviour.remembers_reversals
    assert (link.ca, bool(link.ca)) == (server.ca, tls != "off")


@pytest.mark.parametrize("key", ["ca", "certificate", "key"])
@pytest.mark.parametrize("content", [None, "not PEM"])
def test_unusable_file_is_named_by_validate_and_at_the_start(load, tmp_path, key, content):
    file = tmp_path / REAL[key]
    file.unlink() if content is None else file.write_text(content)
    loaded = load(REAL)
    result = kessai("validate", tmp_path / "mine.toml")
    assert (result.exit_code, str(file) in result.output) == (1, True)
    with pytest.raises(ClusterError, match=str(file)):
        Folder(tmp_path / "cluster").prepare(loaded, in_use=False)


def test_temporary_cluster_simulates_a_real_acquirer_at_its_own_address(load, tmp_path):
    loaded = load(REAL | {"repeats": True}, base=topology.DEFAULT)
    with opened(Kind.PROCESSES, loaded, tmp_path / "cluster") as cluster:
        (own,) = cluster.topology.acquirers
        host = cluster.topology.nodes[0].terminals.partition(":")[0]
    assert (own.simulated, own.repeats, own.files()) == (True, True, {})
    assert own.address == f"{host}:7901"


def test_hosts_and_containers_refuse_what_they_cannot_run(load):
    with pytest.raises(TopologyError, match=r"simulated of cards: .*\[\[hosts\]\]"):
        load(CARDS | {"simulated": True}, base=STAGING)
    with pytest.raises(ClusterError, match="acquirers"):
        compose.require_supported(find("renewed-acquirers"))


def test_only_nodes_receive_the_files_of_a_real_acquirer(load, tmp_path):
    loaded, key = load(REAL, base=STAGING), (tmp_path / "k.pem").read_bytes()
    certificates.create(Path(loaded.tls), loaded)
    holders = set()
    for host in loaded.hosts:
        with tarfile.open(fileobj=io.BytesIO(host_archive(loaded, host))) as tar:
            files = {f"/etc/kessai/{each.name}": tar.extractfile(each).read() for each in tar}
        holders |= {Path(path).parts[3] for path, content in files.items() if key in content}
        for node in set(host.programs) & loaded.terminal_endpoints.keys():
            (link,) = json.loads(files[f"/etc/kessai/{node}/settings.json"])["acquirers"]
            assert files[link["key"]] == key
            assert files[link["ca"]] == (tmp_path / "ca.pem").read_bytes()
    assert holders == loaded.terminal_endpoints.keys()


@pytest.mark.parametrize("key", ["ca", "certificate", "key"])
def test_binary_file_is_refused_with_the_command_that_converts_it(load, tmp_path, key):
    (tmp_path / REAL[key]).write_bytes(ssl.PEM_cert_to_DER_cert((tmp_path / "ca.pem").read_text()))
    with pytest.raises(InputError, match=f"{key} of cards: .*DER.*openssl"):
        check_files(load(REAL).acquirers)


def test_key_of_another_certificate_is_named_as_such(load, tmp_path):
    (tmp_path / "k.pem").write_bytes(authority.generate_ca("other").key_pem)
    with pytest.raises(InputError, match=r"k\.pem: .*does not belong .*c\.pem"):
        check_files(load(REAL).acquirers)


@pytest.mark.parametrize(
    ("tables", "named"),
    [
        ([CARDS], []),
        ([CARDS | BOTH | {"timeout_ms": 5}], ["5000"]),
        ([CARDS | BOTH | {"timeout_ms": 10_000}], ["deadline"]),
    ],
)
def test_validate_warns_of_likely_mistakes(load, tmp_path, tables, named):
    load(*tables)
    (result,) = json.loads(kessai("validate", "--json", tmp_path / "mine.toml").stdout)
    assert result["valid"]
    assert len(result["warnings"]) == len(named)
    assert all(fact in warning for fact, warning in zip(named, result["warnings"], strict=True))


@pytest.mark.parametrize(
    ("tables", "declined"),
    [
        ([], ()),
        ([CARDS], ("DCC",)),
        ([CARDS | BOTH], ()),
        ([CARDS | {"brands": ["JCB"]}, OTHER | BOTH], ()),
        ([CARDS | {"brands": ["JCB"]}, OTHER | {"services": ["dcc"]}], ("CREDIT",)),
    ],
)
def test_validate_names_the_services_that_are_declined(load, tmp_path, tables, declined):
    base, text = tmp_path / "base.toml", (topology.FOLDER / "postgres-3node.toml").read_text()
    base.write_text(f'without_acquirer = ["unionpay", "j-debit"]\n{text}')
    loaded = load(*tables, base=base)
    exempt = loaded.settings("a1", tmp_path).without_acquirer
    assert exempt == (("UNIONPAY", "J_DEBIT") if tables else ())
    lines = kessai("validate", tmp_path / "mine.toml").stdout.splitlines()
    assert tuple(line.split()[-1] for line in lines if "code 91" in line) == declined


def test_validate_lists_each_route(load, tmp_path):
    load(CARDS | {"brands": ["JCB"]}, OTHER)
    assert (
        "cards  127.0.0.1:7901  CREDIT (JCB only)"
        in kessai("validate", tmp_path / "mine.toml").stdout
    )


def test_daily_file_asks_for_the_topology_if_the_cluster_has_no_acquirers():
    result = kessai("acquirer", "daily-file", "cards", "-t", "renewed-3node")
    assert (result.exit_code, "-t renewed-acquirers" in result.output) == (1, True)


def with_addresses(*backups, **sites):
    """Return the default topology with one real acquirer that has further addresses."""
    tables = tuple(SiteAddresses(name, addresses) for name, addresses in sites.items())
    acquirer = Acquirer(
        "cards", CARDS["address"], ("CREDIT",), backup_addresses=backups, sites=tables
    )
    return replace(find("renewed-acquirers"), acquirers=(acquirer,))


def test_each_site_gets_its_own_order_of_addresses(tmp_path):
    first, second = CARDS["address"], OTHER["address"]
    (tmp_path / "mine.toml").write_bytes(topology_toml(with_addresses(second, b=(second, first))))
    loaded = topology.load(tmp_path / "mine.toml")
    links = {node: loaded.settings(node, tmp_path).acquirers[0] for node in ("a1", "b1")}
    assert links["a1"].all_addresses == (first, second)
    assert links["b1"].all_addresses == (second, first)
    assert simulate_all(loaded.acquirers)[0].addresses_of_all_sites == (first,)


@pytest.mark.parametrize(
    ("mistaken", "named"),
    [
        (with_addresses("198.18.9.1:8583"), "198.18.9.1:8583 is not on loopback and needs TLS"),
        (with_addresses(b=("198.18.9.1:8583",)), "is not on loopback and needs TLS"),
        (with_addresses(CARDS["address"]), "backup_addresses of cards"),
        (with_addresses(c=(OTHER["address"],)), "found 'c'"),
        (with_addresses(b=()), "one or more different addresses for b"),
        (with_addresses("127.0.0.1:7101"), "127.0.0.1:7101 is already used"),
    ],
)
def test_unusable_further_address_is_refused(tmp_path, mistaken, named):
    (tmp_path / "mine.toml").write_bytes(topology_toml(mistaken))
    with pytest.raises(TopologyError, match=named):
        topology.load(tmp_path / "mine.toml")


@pytest.mark.parametrize(("days", "is_ok"), [(13, False), (15, True)])
def test_certificate_check_and_status_cover_the_acquirers_files(tmp_path, days, is_ok):
    files = write_certificate(tmp_path / "client", authority.generate_ca("acquirer"), days=days)
    real = replace(with_addresses().acquirers[0], **files)
    ((label, ok, _),) = check_acquirers(replace(with_addresses(), acquirers=(real,)))
    assert (label, ok) == ("acquirer/cards", is_ok)
    LinkExpiry(real).add_to(status := AcquirerStatus(), 0.0)
    assert round((status.certificate_expires_ms / 1000 - time.time()) / 86_400) == days
    assert status.ca_expires_ms > status.certificate_expires_ms
