"""etcd's version numbers, and the advice to run the latest patch release."""

import json

from hypothesis import given
from hypothesis import strategies as st

from deploy.hosts import package
from deploy.local import etcd
from deploy.operations.etcd_versions import parse_version
from tests.compatibility.command_line import kessai
from tests.deploy.hosts.test_trust import one_site


@given(
    st.text("0123456789.:-+~a\n٣"),
    st.tuples(*[st.integers(0, 999)] * 3),
    st.sampled_from(["", "2:"]),
)
def test_version_parser_reads_three_numbers_or_none(text, numbers, epoch):
    assert len(parse_version(text)) in (0, 3)
    assert parse_version("{}{}.{}.{}-{}".format(epoch, *numbers, text)) == numbers


def test_bundle_names_its_etcd_and_advises_the_latest_patch_release(tmp_path, monkeypatch):
    monkeypatch.setenv("KESSAI_OFFLINE", "1")  # or it would search for a newer etcd
    monkeypatch.setattr(package, "build", lambda *_: package.Package("1", 4))
    monkeypatch.setattr(etcd, "version_of", lambda binary: "etcd Version: 3.5.33")
    monkeypatch.setattr("deploy.cli.bundle.CLUSTERS", tmp_path / "clusters")
    file = tmp_path / "t.toml"
    file.write_text(one_site())
    assert kessai("certificates", "create", "-t", file).exit_code == 0
    result = kessai("bundle", "-t", file, "--out", tmp_path / "bundle", "--json")
    assert json.loads(result.stdout)["version"] == "1"
    assert "etcd 3.5.33" in result.stderr
    assert "latest patch release" in result.stderr
