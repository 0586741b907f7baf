"""The warning about etcd versions whose access control can be bypassed."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from deploy.hosts import package
from deploy.local import etcd
from deploy.operations.etcd_advisories import access_control_warning, open_advisories, parse_version
from tests.compatibility.command_line import kessai
from tests.deploy.hosts.test_trust import one_site


@pytest.mark.parametrize(
    ("version", "fixed"),
    [
        ("3.4.44", "3.5.33"),
        ("3.5.16", "3.5.33"),
        ("3.5.32", "3.5.33"),
        ("3.6.0-rc.1", "3.6.14"),
        ("3.6.13", "3.6.14"),
        ("3.7.0", "3.7.1"),
        ("unknown", "3.5.33"),
    ],
)
def test_vulnerable_etcd_warning_names_the_patched_release_of_the_same_series(version, fixed):
    warning = access_control_warning(version)
    assert version in warning
    assert fixed in warning


@pytest.mark.parametrize("version", ["3.5.33", "3.5.100", "3.6.14", "3.7.1", "3.8.0", "4.0.0"])
def test_patched_etcd_version_gets_no_security_warning(version):
    assert access_control_warning(version) is None


@pytest.mark.parametrize(
    ("version", "count", "allows_writes"),
    [("3.5.16", 5, True), ("3.5.28", 3, True), ("3.5.30", 2, False), ("3.7.0", 2, False)],
)
def test_warning_speaks_of_a_bypassed_role_only_if_a_client_can_write(
    version, count, allows_writes
):
    assert len(open_advisories(version)) == count
    assert ("bypass its etcd role" in access_control_warning(version)) is allows_writes


@given(
    st.text("0123456789.:-+~a\n٣"),
    st.tuples(*[st.integers(0, 999)] * 3),
    st.sampled_from(["", "2:"]),
)
def test_version_parser_reads_three_numbers_or_none(text, numbers, epoch):
    assert len(parse_version(text)) in (0, 3)
    assert parse_version("{}{}.{}.{}-{}".format(epoch, *numbers, text)) == numbers


@pytest.mark.parametrize(("version", "warns"), [("3.5.28", True), ("3.5.33", False)])
def test_bundle_warns_on_stderr_if_it_packages_a_vulnerable_etcd(
    version, warns, tmp_path, monkeypatch
):
    monkeypatch.setenv("KESSAI_OFFLINE", "1")  # or it would search for a newer etcd
    monkeypatch.setattr(package, "build", lambda *_: package.Package("1", 4))
    monkeypatch.setattr(etcd, "version_of", lambda binary: f"etcd Version: {version}")
    monkeypatch.setattr("deploy.cli.bundle.CLUSTERS", tmp_path / "clusters")
    file = tmp_path / "t.toml"
    file.write_text(one_site())
    assert kessai("certificates", "create", "-t", file).exit_code == 0
    result = kessai("bundle", "-t", file, "--out", tmp_path / "bundle", "--json")
    assert json.loads(result.stdout)["version"] == "1"
    assert (f"Warning: etcd {version}" in result.stderr) is warns
