"""The `[external_etcd]` table."""

from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.etcd.external import ExternalEtcd
from coordinator.runtime.settings import dump
from deploy.inputs.values import InputError
from deploy.topology import FOLDER, TopologyError, find, load
from deploy.topology.external_etcd import normalise

SITE, _, MEMBERS = (FOLDER / "one-site-3node.toml").read_text().partition("[[etcd]]")
LOCAL = 'endpoints = ["127.0.0.1:2379"]\n'


def loaded(folder, table):
    (folder / "t.toml").write_text(f"{SITE}[external_etcd]\n{table}")
    return load(folder / "t.toml")


def test_external_etcd_urls_and_relative_paths_are_normalised_in_node_settings(tmp_path):
    table = 'endpoints = "HTTPS://Etcd.example:2379/"\nprefix = "/pay/"\nca_file = "ca.pem"'
    node = loaded(tmp_path, table).settings("a1", tmp_path)
    assert node.etcd == ("etcd.example:2379",)
    assert node.external_etcd == ExternalEtcd(node.etcd, "/pay", str(tmp_path / "ca.pem"))


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ("endpoints = []", "at least one"),
        ('endpoints = [""]', "expected host:port"),
        ('endpoints = ["https://127.0.0.1:2379"]', "without ca_file"),
        ('endpoints = ["127.0.0.1.example:2379"]', "needs TLS"),
        (LOCAL + 'username = "u"', "needs password_file"),
        (LOCAL + 'cert_file = "c"', "needs ca_file"),
        (LOCAL + 'prefix = "a b"', "prefix: expected"),
        (f"{LOCAL}[[etcd]]{MEMBERS}", "not both"),
    ],
)
def test_invalid_external_etcd_table_is_rejected_with_the_cause(tmp_path, table, message):
    with pytest.raises(TopologyError, match=message):
        loaded(tmp_path, table)


def test_external_etcd_key_is_omitted_from_generated_files_when_unset():
    made = find("renewed-3node")
    for each in (made, made.settings("a1", Path()), made.coordinator_settings("ca")):
        assert b"external_etcd" not in dump(each)


@settings(derandomize=True, max_examples=60)
@given(st.sampled_from(["", "https://", "x://"]), st.text("a1.:[]/Ａ ", max_size=5), st.text("/aé"))
def test_any_external_etcd_value_is_refused_or_normalised_idempotently(scheme, host, prefix):
    with suppress(InputError):
        once = normalise(ExternalEtcd((f"{scheme}{host}:2379",), prefix, "ca"), Path("/a"))
        assert normalise(once, Path("/b")) == once
