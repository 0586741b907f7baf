"""The warning about etcd versions whose access control can be bypassed."""

import json

import pytest

from deploy.hosts import package
from deploy.local import etcd
from deploy.operations.etcd_advisories import access_control_warning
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


@pytest.mark.parametrize(("version", "warns"), [("3.5.28", True), ("3.5.33", False)])
def test_bundle_warns_on_stderr_if_it_packages_a_vulnerable_etcd(
    version, warns, tmp_path, monkeypatch
):
    monkeypatch.setattr(package, "build", lambda *_: package.Package("1", 4))
    monkeypatch.setattr(etcd, "version_of", lambda binary: f"etcd Version: {version}")
    file = tmp_path / "t.toml"
    file.write_text(one_site())
    assert kessai("certificates", "create", "-t", file).exit_code == 0
    result = kessai("bundle", "-t", file, "--out", tmp_path / "bundle", "--json")
    assert json.loads(result.stdout)["version"] == "1"
    assert (f"Warning: etcd {version}" in result.stderr) is warns
