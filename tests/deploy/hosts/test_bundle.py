"""Topologies with hosts, and the files that a bundle derives from them."""

import re
import shlex
import subprocess
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.runtime.settings import dump
from deploy import topology
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import node_status
from deploy.hosts import package
from deploy.hosts.agent.configure import read_archive
from deploy.hosts.agent.system import CONFIG, AgentError, Manifest
from deploy.hosts.bundle import host_archives, read_bundle, write_bundle
from deploy.hosts.upgrade import check_log_format, host_order
from deploy.inputs import schema
from deploy.inputs.values import InputError
from deploy.local.ports import without_hosts
from deploy.local.tools import wheels
from deploy.operations import cutover
from deploy.state import PROJECT
from deploy.tls import certificates
from deploy.topology.toml_file import topology_toml
from deploy.topology.values import Address
from node.settings import Settings
from tests.deploy import fakes
from tests.deploy.hosts.lab import STAGING

HERE = Path(__file__).parent
SERVICE = '[[hosts.services]]\nname = "extra"\ncommand = ["events", "a b", "$HOME %i"]\n'


@pytest.fixture
def staging(tmp_path):
    def load(old="", new="", more=""):
        assert old in STAGING.read_text()
        (tmp_path / "t.toml").write_text(STAGING.read_text().replace(old, new, 1) + more)
        return topology.load(tmp_path / "t.toml")

    return load


def archives(loaded):
    certificates.create(Path(loaded.tls), loaded)
    return host_archives(loaded)


def files_of(loaded, host):
    files = read_archive(archives(loaded)[host])[1]
    return {str(path.relative_to(CONFIG)): content for path, content in files.items()}


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ('tls = "./certificates"', "", "expected a certificate folder"),
        ('["a1"]', "[]", "a1 on exactly one host, not on none"),
        ('["a1"]', '["a1", "b1"]', "b1 on exactly one host, not on tokyo-1, osaka-1"),
        ('["a1"]', '["a9"]', "programs of tokyo-1: .* not 'a9'"),
        ("admin@tokyo-1", "-p 2222 tokyo-1", "expected an SSH destination"),
        ("admin@tokyo-1", "admin@tokyo-2", "admin@tokyo-2 is already used"),
        ("tokyo-2:7101", "TOKYO-1.:7101", "tokyo-1:7101 is already used"),
        ("tokyo-3:7401", "etcd-1:7101", "port 7101 of tokyo-3 is already used"),
        ("tokyo-1:7101", "tokyo-1:0", "expected a port"),
    ],
)
def test_invalid_hosts_section_of_a_topology_is_rejected_with_the_cause(
    staging, old, new, expected
):
    with pytest.raises(topology.TopologyError, match=expected):
        staging(old, new)


@settings(max_examples=100, derandomize=True, deadline=None, database=None)
@given(st.text("aZ09.-_:[]％ １", max_size=8))
def test_host_address_is_rejected_or_normalised_idempotently(host):
    """Any `host:port` text is rejected, or parsed to a lower-case form that parses to itself."""
    try:
        address = schema.convert(f"{host}:7101", Address)
    except InputError:
        return
    assert re.fullmatch(r"[a-z0-9.:\[\]-]+", address)
    assert schema.convert(address, Address) == address


def test_listen_setting_changes_only_the_bound_address(staging, caplog):
    """A node's `listen` setting changes the address it binds, not the one it advertises."""
    own = staging('"a1",', '"a1", listen = "198.18.0.5",').settings("a1", Path("data"))
    assert (own.terminals, own.addresses_to_bind(own.terminals)) == (
        "tokyo-1:7101",
        ("198.18.0.5:7101",),
    )
    assert "is advertised" not in caplog.text
    staging("tokyo-1:7101", "0.0.0.0:7101")
    assert "0.0.0.0:7101 is advertised" in caplog.text


def test_unset_topology_keys_are_omitted_so_that_earlier_releases_can_read_it():
    """Generated configuration leaves out unset newer keys, which older releases do not know."""
    local = topology.load(topology.DEFAULT)
    written = dump(local) + dump(local.settings("a1", Path("data")))
    assert not re.search(rb"listen|hosts|ssh_config|queue_delay_ms", written)


def test_local_copy_of_a_topology_contains_no_address_of_the_real_hosts(staging):
    """A multi-host topology converted to run on one machine is valid and names no remote host."""
    local = without_hosts(staging())
    topology.check(local, STAGING)
    assert not re.search(rb"(tokyo|osaka|nagoya)-\d", dump(local))


def test_a_host_receives_only_its_own_keys_and_paths(staging, tmp_path):
    files = files_of(staging(), "tokyo-3")
    assert [name for name, content in files.items() if b"PRIVATE KEY" in content] == [
        f"{name}/certificates/{name}/certificate.pem" for name in ("a3", "e1")
    ]
    assert bytes(tmp_path) not in b"".join(files.values())
    own = msgspec.json.decode(files["a3/settings.json"], type=Settings)
    assert (own.folder, own.listen) == ("/var/lib/kessai/a3", "0.0.0.0")
    assert b"ETCD_ADVERTISE_CLIENT_URLS=https://tokyo-3:7401\n" in files["e1/etcd.env"]


def test_service_unit_passes_its_arguments_literally(staging, tmp_path):
    loaded = staging(more=SERVICE)
    command = files_of(loaded, "nagoya-1")["extra/.command"].decode()
    assert shlex.split(command)[2:] == ["events", "a b", "$HOME %i"]
    (tmp_path / "copy.toml").write_bytes(topology_toml(loaded))
    assert topology.load(tmp_path / "copy.toml") == loaded


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ('files = ["absent"]', "nagoya-1 needs .*absent"),
        ('files = ["t.toml", "t.toml"]', "two files named extra/t.toml"),
        ('certificates = ["ca"]', "ca is not one of"),
        ('certificates = ["watcher/other"]', "has no certificate"),
    ],
)
def test_host_archive_is_refused_if_a_service_lists_unusable_files(staging, keys, expected):
    with pytest.raises(ClusterError, match=expected):
        archives(staging(more=SERVICE + keys))


def test_truncated_host_configuration_archive_is_refused(staging):
    archive = archives(staging())["tokyo-1"].rstrip(b"\0")
    for length in range(0, len(archive), 128):
        with pytest.raises(AgentError):
            read_archive(archive[:length])


def test_bundle_is_not_written_into_an_existing_non_bundle_directory(staging, tmp_path):
    archives(staging())
    with pytest.raises(ClusterError, match="is not a bundle"):
        write_bundle(staging(), tmp_path, print)


@pytest.mark.soak(ci=True)
def test_installation_bundle_can_be_rewritten_after_an_interrupted_write(
    staging, tmp_path, monkeypatch
):
    archives(staging())
    (tmp_path / "out").mkdir()
    (tmp_path / "out/kessai.part").touch()
    monkeypatch.setattr(package, "build", lambda *_: package.Package("1", 4))
    assert write_bundle(staging(), tmp_path / "out", print).version == "1"


def test_keys_beside_a_topology_in_the_source_tree_stay_out_of_the_package(staging, tmp_path):
    archives(staging())
    for name in ("secrets.env", "pgpass", "host.tar", "age-key.txt"):
        (tmp_path / name).touch()
    assert [path.name for path, _ in package._source_files_below(tmp_path, Path())] == ["t.toml"]


@pytest.mark.soak
def test_debian_package_has_every_committed_file():
    command = ["git", "ls-files", "coordinator", "deploy", "loadtest", "node", "proto/kessai_wire"]
    committed = subprocess.check_output(command, cwd=PROJECT, text=True).split()
    assert {PROJECT / name for name in committed} <= {file for _, file in package._own_files()}


def test_host_manifest_in_format_1_is_read_and_a_newer_format_is_refused():
    stored = (HERE / "host-format-1.json").read_bytes()
    assert Manifest.decode(stored).unit("e1") == "kessai-etcd@e1.service"
    with pytest.raises(AgentError, match="format 2"):
        Manifest.decode(stored.replace(b'"format": 1', b'"format": 2'))


def test_debian_package_pins_each_runtime_library_once():
    names = package.library_names()
    assert {"grpcio", "gevent", "numpy", "psycopg-binary", "pyrage", "httpx", "pyiso8583"} <= names
    assert names.isdisjoint({"ansible-core", "mypy", "grpcio-tools", "py-rattler"})
    pinned = re.findall(r"^(\S+)==.*\n +--hash", wheels.requirements(names), re.MULTILINE)
    assert sorted(pinned) == sorted(names)


def test_upgrade_is_refused_for_an_unhealthy_cluster_or_a_newer_log_format(staging):
    bundle = read_bundle(HERE / "bundle-format-1", "staging")
    nodes = {name: node_status(fakes.status(name, leads=name == "a1")) for name in fakes.NAMES}
    disks = tuple(each.replica for each in nodes.values())
    nodes["a1"] = replace(nodes["a1"], in_sync=disks[:3], standby_in_sync=disks[3:])
    order = host_order(ClusterStatus(staging(), nodes))
    assert " ".join(order) == "nagoya-1 osaka-1 osaka-2 osaka-3 tokyo-2 tokyo-3 tokyo-1"
    for broken in ({}, dict.fromkeys(nodes), nodes | {"b1": None}):
        with pytest.raises(ClusterError, match="needs a healthy cluster"):
            host_order(ClusterStatus(staging(), broken))
    newer = fakes.status("a1")
    newer.log_format = bundle.log_format + 1
    with pytest.raises(ClusterError, match="cannot roll back"):
        check_log_format(ClusterStatus(staging(), {"a1": node_status(newer)}), bundle)


def test_a_cutover_cannot_move_live_data_to_another_host(staging):
    """A cutover plan may replace the standby's machine, but not that of the active site's node."""
    cutover.check(staging(), staging("admin@osaka-1", "admin@new"), "a")
    with pytest.raises(ClusterError, match="a1 holds live data"):
        cutover.check(staging(), staging("admin@tokyo-1", "admin@new"), "a")
