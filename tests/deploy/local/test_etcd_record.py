"""A cluster keeps its etcd binary, and never changes to an unsuitable one silently."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from deploy.cli import status_json, view
from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus, fetch_status
from deploy.hosts import package
from deploy.hosts.bundle import Bundle, read_bundle
from deploy.hosts.upgrade import check_etcd_step
from deploy.local import etcd
from deploy.local.etcd_record import EtcdBinary, EtcdRecord
from deploy.local.processes import ProcessCluster
from deploy.operations.etcd_steps import step_error, step_warning
from deploy.topology import load
from tests.compatibility.command_line import kessai
from tests.deploy import small
from tests.deploy.hosts.test_trust import one_site
from tests.deploy.local.test_tools import fake_etcd
from tests.waiting import until


@pytest.fixture
def binary(tmp_path):
    """Make a program that reports an etcd version."""
    return lambda version: fake_etcd(tmp_path / version, f"etcd Version: {version}")


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Choose and record a binary as a member's start does; return it with the messages."""

    def start(variable="", running=None):
        monkeypatch.setenv("KESSAI_ETCD", str(variable))
        said = []
        record = EtcdRecord(tmp_path / "etcd.json", said.append)
        chosen = record.choose(must_fit=True, running=running)
        record.save()
        return chosen, "\n".join(said)

    return start


@pytest.mark.parametrize("version", ["3.5.99", "3.6.14"])
def test_cluster_keeps_its_binary_without_the_variable(start, binary, version):
    own = binary(version)
    assert start(own) == (own, "")
    assert start() == (own, "")


def test_running_member_stands_in_for_the_record_of_an_earlier_release(start, binary):
    own = binary("3.6.14")
    assert start(running=own) == (own, "")


def test_older_patch_release_is_used_with_a_warning_that_names_what_it_reopens(start, binary):
    start(binary("3.5.30"))
    _, said = start(binary("3.5.28"))
    assert "Warning: etcd goes back from 3.5.30 to 3.5.28" in said


def test_deleted_or_replaced_binary_is_not_succeeded_silently(start, binary):
    own, _ = start(binary("3.5.99"))
    fake_etcd(own.parent, "etcd Version: 3.5.98")
    assert "goes back from 3.5.99 to 3.5.98" in start()[1]
    own.unlink()
    assert "goes back from 3.5.98" in start()[1]


def test_binary_that_cannot_read_the_data_is_refused_until_the_record_is_deleted(
    start, binary, tmp_path
):
    start(binary("3.6.14"))
    with pytest.raises(ClusterError, match=r"3.5.33 cannot replace 3.6.14.*delete .*etcd.json"):
        start(binary("3.5.33"))
    assert start()[0] == binary("3.6.14")
    (tmp_path / "etcd.json").unlink()
    assert start(binary("3.5.33"))[1] == ""


def test_etcdutl_is_the_one_beside_the_recorded_etcd_unless_a_variable_names_another(
    start, binary, tmp_path, monkeypatch
):
    own, other = (Path(shutil.copy(each, f"{each}utl")) for each in map(binary, ("3.6.1", "3.6.2")))
    record = EtcdRecord(tmp_path / "etcd.json", print)
    start(binary("3.6.1"))
    monkeypatch.delenv("KESSAI_ETCD")
    assert record.find_etcdutl() == own
    monkeypatch.setenv("KESSAI_ETCD", str(binary("3.6.2")))
    assert record.find_etcdutl() == other
    monkeypatch.setenv("KESSAI_ETCDUTL", str(own))
    assert record.find_etcdutl() == own


@pytest.mark.parametrize("content", ["", "{", '{"path": "/gone/etcd", "version": "3.5.99"}'])
def test_etcdutl_is_found_without_a_usable_record(tmp_path, content):
    if content:
        (tmp_path / "etcd.json").write_text(content)
    assert EtcdRecord(tmp_path / "etcd.json", print).find_etcdutl().exists()


def test_record_of_format_1_is_read(start, binary, tmp_path):
    own = binary("3.5.99")
    (tmp_path / "etcd.json").write_text(f'{{"path": "{own}", "version": "3.5.99", "format": 1}}')
    assert start() == (own, "")


@pytest.mark.parametrize("content", ["{", '{"path": "etcd", "version": "3.5.99", "format": 2}'])
def test_unreadable_record_is_an_error_that_names_it(start, tmp_path, content):
    (tmp_path / "etcd.json").write_text(content)
    with pytest.raises(ClusterError, match=r"etcd\.json"):
        start()


@pytest.mark.parametrize(
    ("old", "new", "verdict"),
    [
        ("3.5.16", "3.5.16", "fine"),
        ("3.5.16", "3.5.33", "fine"),
        ("3.5.32", "3.6.0", "fine"),
        ("3.6.0", "3.6.4", "fine"),
        ("3.6.11", "3.7.1", "fine"),
        ("3.5.33", "3.5.16", "warning"),
        ("3.5.31", "3.6.14", "warning"),
        ("3.6.10", "3.7.1", "warning"),
        ("3.5.33", "3.7.1", "error"),
        ("3.6.0", "3.5.33", "error"),
        ("3.7.1", "4.0.0", "error"),
    ],
)
def test_step_between_etcd_versions_is_judged_by_the_rules_of_etcd(old, new, verdict):
    assert bool(step_error(old, new)) is (verdict == "error")
    assert bool(step_warning(old, new)) is (verdict != "fine")


def test_warning_about_an_early_step_to_3_6_names_the_risk_after_a_rejoin():
    assert "too many learner members" in step_warning("3.5.16", "3.6.14")
    assert "learner" not in step_warning("3.6.10", "3.7.1")


@pytest.fixture
def hosts_file(tmp_path):
    file = tmp_path / "t.toml"
    file.write_text(one_site())
    return file


@pytest.mark.soak(ci=True)
def test_bundle_names_its_etcd_and_the_next_bundle_keeps_it(
    hosts_file, binary, tmp_path, monkeypatch
):
    monkeypatch.setenv("KESSAI_OFFLINE", "1")  # or it would search for a newer etcd
    packaged = []
    monkeypatch.setattr(
        package, "build", lambda *given: packaged.append(given[-1]) or package.Package("1", 4)
    )
    monkeypatch.setattr("deploy.cli.bundle.CLUSTERS", tmp_path / "clusters")
    kessai("certificates", "create", "-t", hosts_file)
    own = binary("3.5.99")
    for out, variable in (("first", str(own)), ("second", "")):
        monkeypatch.setenv("KESSAI_ETCD", variable)
        assert kessai("bundle", "-t", hosts_file, "--out", tmp_path / out).exit_code == 0
        written = read_bundle(tmp_path / out, load(hosts_file).cluster)
        assert written.etcd == EtcdBinary(str(own), "3.5.99")
    assert packaged == [own, own]


def test_upgrade_plan_compares_the_bundle_with_the_running_members(hosts_file):
    def check(new, *running, force=False):
        versions = {f"e{number}": each for number, each in enumerate(running)}
        status = ClusterStatus(load(hosts_file), {}, etcd_versions=versions)
        bundle = Bundle("lab", "1", 1, etcd=EtcdBinary("etcd", new) if new else None)
        return "".join(check_etcd_step(status, bundle, force=force))

    assert check("3.5.33", "3.5.16", "3.5.33") == ""
    assert "goes back from 3.5.33" in check("3.5.16", "3.5.16", "3.5.33")
    assert "does not name its etcd" in check("", "3.5.33")
    assert "not checked" in check("3.5.33")
    assert "Warning" in check("3.5.33", "3.5.33", "3.6.14")  # undoes half an upgrade
    with pytest.raises(ClusterError, match="one minor version at a time"):
        check("3.7.1", "3.5.16")
    assert "downgrade procedure" in check("3.5.33", "3.6.14", force=True)


@pytest.mark.soak
def test_member_is_recorded_and_status_shows_its_version(tmp_path, binary, monkeypatch):
    topology = small.topology()
    cluster, version = ProcessCluster(topology, tmp_path / "c"), etcd.version(etcd.find())
    cluster.become(cluster.topology)
    try:
        cluster.start(["e1", "e2"])
        status = until(lambda: (now := fetch_status(cluster.topology)).etcd["e2"] and now)
        monkeypatch.setenv("KESSAI_ETCD", str(binary("3.9.0")))
        with pytest.raises(ClusterError, match=f"3.9.0 cannot replace {version}"):
            ProcessCluster(topology, cluster.root).choose_etcd(["e1"])
    finally:
        cluster.stop(grace_s=0)
    assert json.loads((cluster.root / "etcd.json").read_text())["version"] == version
    assert status.etcd_versions["e2"] == version
    assert "e3" not in status.etcd_versions
    mixed = replace(status, etcd_versions={"e1": "3.5.33", "e2": "3.5.30", "e3": "3.5.33"})
    assert list(view.etcd_versions(mixed)) == ["etcd 3.5.30  e2", "etcd 3.5.33  e1 e3"]
    shown = json.loads(status_json.document(mixed))["etcd_versions"]["e2"]
    assert shown == {"version": "3.5.30"}
