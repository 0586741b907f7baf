"""deploy/topology: what is accepted, and that each refusal names file, key and expectation."""

import re
from pathlib import Path

import msgspec
import pytest

from coordinator.etcd.external import ExternalEtcd
from coordinator.monitor import settings as monitor_settings
from coordinator.monitor.settings import Switching
from coordinator.runtime.settings import dump
from deploy import topology
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.operations.audit import audit
from deploy.state import PROJECT
from node import settings
from tests.deploy.small import two_sites

ONE_SITE = topology.FOLDER / "one-site-3node.toml"
LEGACY = topology.FOLDER / "legacy-2node.toml"
RELEASED = Path(__file__).parent / "topologies-2f9998f"


@pytest.fixture
def mine(tmp_path: Path) -> Path:
    return tmp_path / "mine.toml"


def test_default_topology_has_the_documented_nodes_and_settings() -> None:
    loaded = topology.load(topology.DEFAULT)
    assert [node.name for node in loaded.nodes] == ["a1", "a2", "a3", "b1", "b2", "b3"]
    assert loaded.nodes[0].terminals == "127.0.0.1:7101"
    assert loaded.nodes[5].metrics == "127.0.0.1:7313"
    assert loaded.copies_min == 2
    assert loaded.timings == settings.Timings()
    assert loaded.limits == settings.Limits()
    assert loaded.switching == Switching()


def test_processes_are_listed_by_failure_domain() -> None:
    loaded = topology.load(topology.DEFAULT)
    assert {place: " ".join(loaded.at(place)) for place in loaded.places()} == {
        "a": "a1 a2 a3 e1 ca",
        "b": "b1 b2 b3 e2 cb",
        "witness": "e3 cw",
    }
    assert topology.load(ONE_SITE).places() == ("a",)


def test_generated_node_and_coordinator_settings_load_unchanged(tmp_path: Path) -> None:
    """Settings generated for a node or a failover monitor are equal after saving and loading."""
    loaded = topology.load(topology.DEFAULT)
    file = tmp_path / "settings.json"
    made = loaded.coordinator_settings("cw")
    file.write_bytes(dump(made))
    read = monitor_settings.load(file)
    assert read == made
    assert read.place == "witness"
    assert read.etcd == ("127.0.0.1:7403", "127.0.0.1:7401", "127.0.0.1:7402")  # its own first
    assert [node.node for node in read.nodes] == ["a1", "a2", "a3", "b1", "b2", "b3"]
    assert (read.nodes[3].site, read.nodes[3].terminals) == ("b", "127.0.0.1:7111")

    own = loaded.settings("a2", tmp_path / "a2")
    file.write_bytes(dump(own))
    assert settings.load(file) == own
    assert own.terminals == "127.0.0.1:7102"
    assert [peer.node for peer in own.others] == ["a1", "a3", "b1", "b2", "b3"]
    assert own.etcd == ("127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403")


MISTAKES = {
    ONE_SITE: [
        ("copies_min = 2", "copies_min = 3", "copies_min: expected 1 to 2"),
        ("copies_min = 2", 'copies_min = "two"', "copies_min: expected a whole number"),
        ('"a1"', '"A1"', "sites[0].nodes[0].name: expected a name of up to 31 lower-case"),
        ('"a1"', r'"a1\n"', "sites[0].nodes[0].name: expected a name"),
        ("127.0.0.1:7203", "::1:7203", "sites[0].nodes[2].peers: expected host:port"),
        ("127.0.0.1:7203", "", "peers of a3: expected host:port"),
        (":7203", ":65500", "replication of a3: expected a port up to 65535"),
        ("copies_min =", 'tls = "false"\ncopies_min =', 'tls: expected "off" or a certificate'),
        ("copies_min =", "tls = false\ncopies_min =", 'tls: expected "off" or a certificate'),
        ("copies_min =", 'tls = "~no-such-user/x"\ncopies_min =', "tls: cannot find the home"),
        (
            "copies_min = 2",
            "copies_mni = 2",
            "unknown key 'copies_mni' (did you mean 'copies_min'?)",
        ),
        ('active_site = "a"', 'active_site = "b"', "active_site: expected one of the sites (a)"),
        ("127.0.0.1:7102", "127.0.0.1:7101", "terminals of a2: 127.0.0.1:7101 is already used"),
        ('name = "e2"', 'name = "a1"', "the name 'a1' is taken: expected another"),
        (":7203", ":80", "peers of a3: expected a port from 1024 to 65535, not 80"),
        ("127.0.0.1:7203", "7203", "sites[0].nodes[2].peers: expected host:port"),
        ("127.0.0.1:7203", "nodes:7203", "peers of a3: expected an IP address"),
        ("127.0.0.1:7203", "127.0.1:7203", "sites[0].nodes[2].peers: expected an IP address or a"),
        ('"a3"', '"a3"\nlisten = "0.0.0.0"', "terminals of a3: expected a loopback"),
        ("127.0.0.1:7203", "192.0.2.1:7203", "peers of a3: expected a loopback"),
        ('place = "a"', 'place = "b"', "place of e1: expected a site or the witness (a,"),
        (
            'metrics = "127.0.0.1:7303"',
            "",
            "sites[0].nodes[2]: missing key 'metrics': expected host:port",
        ),
        ("copies_min", "copies min", "is not TOML"),
        (
            "[[etcd]]",
            '[[sites]]\nname = "b"\nnodes = []\n[[etcd]]',
            "expected at least one node in site 'b'",
        ),
        (
            "[[etcd]]",
            '[[coordinators]]\nname = "ca"\nplace = "a"\n[[etcd]]',
            "expected no coordinators",
        ),
    ],
    topology.DEFAULT: [
        ('name = "b"', 'name = "witness"', "the name 'witness' is taken"),
        ('place = "b"', 'place = "witness"', "expected an etcd member in site 'b'"),
        ('place = "witness"', 'place = "a"', "expected no majority of etcd in site 'a' (e1, e3)"),
        (
            'name = "cb"\nplace = "b"',
            'name = "cb"\nplace = "a"',
            "expected one coordinator in each of a, b, witness",
        ),
        ("suspicion_ms = 200", "suspicion_ms = 100", "suspicion_ms: expected at least"),
        ("eviction_ms = 500 ", "eviction_ms = 200 ", "eviction_ms: expected more than"),
        ("33554432", '"32M"', "limits.snapshot_bytes_s: expected a whole number"),
        ("lease_ms = 5000", "lease_ms = 2500", "lease_ms: expected whole seconds"),
        ("probe_ms = 250", "probe_ms = 0", "switching.probe_ms: expected at least 1"),
        ("fresh_ms = 1500", "fresh_ms = 700", "fresh_ms: expected at least probe_ms"),
        ("[switching]", "[[sites]]\nname='c'\nnodes=[]\n[switching]", "expected one or two sites"),
    ],
    LEGACY: [
        ('active_site = "a"', 'active_site = "b"', "batch_every_ms: expected none"),
        ('["CREDIT"]', '["CREDIT", "CHEQUES"]', "sites[1].services[1]: expected one of credit"),
        ("copies_min = 1", "copies_min = 3", "copies_min: expected 1 to 2, the sum of each"),
        (
            'metrics = "127.0.0.1:7301"',
            'metrics = "127.0.0.1:7301"\npaths = ["192.0.2.1"]',
            "terminals of a1: expected a loopback address",
        ),
        (
            'peers = "127.0.0.1:7503"',
            'peers = "127.0.0.1:7503"\npaths = ["198.18.2.1", "198.18.2.1"]',
            "clients of e3: 198.18.2.1:7403 is already used",
        ),
    ],
}


@pytest.mark.parametrize(
    ("file", "old", "new", "words"),
    [(file, *mistake) for file, mistakes in MISTAKES.items() for mistake in mistakes],
)
def test_topology_error_names_the_file_and_the_cause(
    mine: Path, file: Path, old: str, new: str, words: str
) -> None:
    text = file.read_text()
    assert old in text
    mine.write_text(text.replace(old, new, 1))
    with pytest.raises(topology.TopologyError) as caught:
        topology.load(mine)
    assert str(caught.value).startswith(f"{mine}: {words}")


def test_missing_file_and_even_etcd_member_count_are_rejected(mine: Path) -> None:
    with pytest.raises(topology.TopologyError, match=r"mine\.toml: cannot be read: No such file"):
        topology.load(mine)
    text = ONE_SITE.read_text()
    mine.write_text(text[: text.index('[[etcd]]\nname = "e3"')])
    with pytest.raises(topology.TopologyError, match="expected 1, 3 or 5 etcd members"):
        topology.load(mine)


def test_two_site_topology_may_omit_coordinators_and_vary_network_switch_counts(mine: Path) -> None:
    text = topology.DEFAULT.read_text()
    text = text[: text.index("[[coordinators]]")]
    text = text.replace("switches = 2\n", "", 1).replace("switches = 2", "switches = 1")
    text = text.replace("127.0.0.1:7101", "198.18.1.11:7101")  # as in a network namespace
    mine.write_text(text)
    loaded = topology.load(mine)
    assert loaded.coordinators == ()
    assert loaded.at("witness") == ("e3",)
    assert [site.switches for site in loaded.sites] == [2, 1]
    assert loaded.nodes[0].terminals == "198.18.1.11:7101"


def test_legacy_topology_differs_from_the_default_only_in_redundancy() -> None:
    """The legacy topology has the default timings, but fewer nodes and manual failover."""
    old, new = topology.load(LEGACY), topology.load(topology.DEFAULT)
    assert old.timings == new.timings
    assert old.limits == new.limits
    assert [(member.place, member.client) for member in old.etcd] == [
        (member.place, member.client) for member in new.etcd
    ]
    a, b = old.sites
    assert ([node.name for node in a.nodes], a.switches, a.batch_every_ms) == (["a1", "a2"], 1, 0)
    assert ([node.name for node in b.nodes], b.switches, b.batch_every_ms) == (["b1"], 1, 5000)
    assert (a.services, b.services) == ((), ("CREDIT",))
    assert (old.copies_min, old.coordinators, old.switching.mode) == (1, (), "manual")
    assert not old.operators.network_failures


def test_generated_settings_carry_batch_interval_services_and_network_paths(
    mine: Path, tmp_path: Path
) -> None:
    """A topology's replication interval, payment methods and extra IPs reach node settings."""
    text = LEGACY.read_text().replace(
        'metrics = "127.0.0.1:7311"', 'metrics = "127.0.0.1:7311"\npaths = ["198.18.2.1"]'
    )
    for place in ("a", "b", "witness"):
        text += f'\n[[coordinators]]\nname = "c-{place}"\nplace = "{place}"\n'
    mine.write_text(text)
    loaded = topology.load(mine)
    watched = loaded.coordinator_settings("c-a").nodes
    assert {node.node: node.paths for node in watched} == {
        "a1": (),
        "a2": (),
        "b1": ("198.18.2.1",),
    }
    a1, b1 = (loaded.settings(name, tmp_path) for name in ("a1", "b1"))
    assert {peer.node: peer.batch_every_ms for peer in a1.others} == {"a2": 0, "b1": 5000}
    assert {peer.node: peer.paths for peer in a1.others} == {"a2": (), "b1": ("198.18.2.1",)}
    assert (a1.services, a1.batch_every_ms, a1.paths) == ((), 0, ())
    assert (b1.services, b1.batch_every_ms, b1.paths) == (("CREDIT",), 5000, ("198.18.2.1",))


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("OFF", "off"),
        (" ｏｆｆ", "off"),
        ("certificates", "{}/certificates"),
        ("./off", "{}/off"),
        ("~/証明書　１", "{}/home/証明書　１"),
    ],
)
def test_topology_tls_key_loads_as_off_or_as_an_absolute_path(mine, monkeypatch, written, meant):
    monkeypatch.setenv("HOME", str(mine.parent / "home"))
    monkeypatch.chdir(mine.parents[1])
    mine.write_text(f'tls = "{written}"\n{ONE_SITE.read_text()}')
    assert topology.load(mine.relative_to(Path.cwd())).tls == meant.format(mine.parent)


def test_ipv6_addresses_are_canonical_and_keep_their_brackets(mine):
    mine.write_text(ONE_SITE.read_text().replace("127.0.0.1", "[0:0::1]"))
    node = topology.load(mine).nodes[0]
    assert (node.terminals, node.replication) == ("[::1]:7101", "[::1]:7601")


def test_a_misspelt_built_in_topology_gets_a_suggestion():
    with pytest.raises(topology.TopologyError, match="did you mean 'renewed-3node'"):
        topology.find("renewed3node")


@pytest.mark.parametrize("name", ["renewed-3node", "legacy-2node", "one-site-3node"])
def test_topologies_of_the_first_release_load(name, caplog):
    loaded = topology.load(RELEASED / f"{name}.toml")
    assert loaded.sites == topology.find(name).sites
    assert ("move_leader_ms is obsolete" in caplog.text) == (name == "renewed-3node")


def test_first_release_topology_keeps_its_observe_only_mode_and_explicit_timings(mine):
    """An old topology file with `observe-only` failover keeps that mode and its timings."""
    text = (RELEASED / "renewed-3node.toml").read_text()
    mine.write_text(text.replace('"automatic"', '"observe-only"'))
    switching = topology.load(mine).coordinator_settings("ca").switching
    assert (switching.mode, switching.agree_ms) == ("observe-only", 1200)


@pytest.mark.parametrize("value", ["true", "false"])
def test_X8_site_waits_whatever_the_obsolete_key_says(mine, tmp_path, caplog, value):
    current = topology.load(topology.DEFAULT)
    mine.write_text(f"wait_for_other_site = {value}\n{topology.DEFAULT.read_text()}")
    assert topology.load(mine) == current
    assert ("wait_for_other_site is ignored" in caplog.text) == (value == "false")

    def with_key(stored):
        return f'{{"wait_for_other_site": {value},'.encode() + dump(stored)[1:]

    decoded = msgspec.json.decode(with_key(current), type=topology.Topology)
    assert decoded == current
    assert b"wait_for_other_site" not in msgspec.json.encode(decoded) + dump(decoded)
    (tmp_path / "a1.json").write_bytes(with_key(current.settings("a1", tmp_path)))
    assert settings.load(tmp_path / "a1.json").may_be_given_up


@pytest.mark.parametrize(
    ("name", "is_external", "waits"),
    [
        ("legacy-2node", False, True),
        ("renewed-3node", True, False),
        ("one-site-3node", False, False),
    ],
)
def test_X8_node_waits_exactly_if_the_other_site_could_take_over(
    tmp_path, name, is_external, waits
):
    found = topology.find(name)
    if is_external:
        external = ExternalEtcd(("127.0.0.1:2379",))
        found = msgspec.structs.replace(found, etcd=(), external_etcd=external)
    assert found.settings("a1", tmp_path).may_be_given_up == found.allows_last_site == waits


def test_stored_topology_with_the_obsolete_move_leader_ms_key_loads(tmp_path):
    current = topology.load(topology.DEFAULT)
    stored = msgspec.to_builtins(current)
    stored["switching"]["move_leader_ms"] = 700
    (tmp_path / "topology.json").write_bytes(msgspec.json.encode(stored))
    assert Folder(tmp_path).topology() == current


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("suspicion_ms = 300", (300, 500)),
        ("suspicion_ms = 800", (800, 1500)),
        ("heartbeat_ms = 150", (500, 1500)),
        ("heartbeat_ms = 100\neviction_ms = 600", (500, 600)),
    ],
)
def test_default_timeouts_are_raised_if_too_short_for_the_configured_timings(mine, given, expected):
    text = topology.DEFAULT.read_text()
    before, after = text[: text.index("heartbeat_ms")], text[text.index("[limits]") :]
    mine.write_text(f"{before}{given}\n{after}")
    timings = topology.load(mine).timings
    assert (timings.suspicion_ms, timings.eviction_ms) == expected


def test_topology_reference_page_documents_every_key_with_its_default(mine):
    page = (PROJECT / "docs/topology.md").read_text()
    sections = {part.split("\n")[0].strip("`[]"): part for part in page.split("\n## ")}

    def check(struct, *path):
        section = sections[".".join(path) or "Top level"]
        rows = dict(re.findall(r"^\| `(\w+)` \| (.*?) \|", section, re.MULTILINE))
        for field in struct.fields:
            inner = getattr(field.type, "item_type", field.type)
            inner = getattr(inner, "types", [inner])[0]  # an optional table
            if isinstance(inner, msgspec.inspect.StructType):
                check(inner, *path, field.name)
                continue
            if field.name == "wait_for_other_site":  # obsolete
                continue
            documented = rows.pop(field.name)
            assert (documented == "required") == field.required, field.name
            if isinstance(field.default, int | float):
                assert msgspec.json.decode(documented) == field.default, field.name
        assert not rows

    check(msgspec.inspect.type_info(topology.Topology))
    mine.write_text(page.partition("```toml")[2].partition("```")[0])
    assert topology.load(mine).cluster == "tiny"


@pytest.mark.soak
def test_a_two_site_cluster_replicates_over_ipv6(tmp_path):
    ipv4 = two_sites("ipv6")
    ipv6 = topology.readdressed(ipv4, {host.name: ["::1"] for host in (*ipv4.nodes, *ipv4.etcd)})
    with ProcessCluster(ipv6, tmp_path, owned=True) as cluster:
        cluster.start()
        assert audit(cluster.topology.control_endpoints).ok
