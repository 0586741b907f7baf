"""A host refuses a bundle with foreign CAs, but follows the CA replacement runbook."""

import hashlib
import shutil
import ssl
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given
from hypothesis import strategies as st

from deploy import topology
from deploy.hosts import archive, bundle
from deploy.hosts.agent import configure, system, trust
from deploy.hosts.agent.system import AgentError
from deploy.tls import authority, certificates
from tests.compatibility.command_line import kessai
from tests.deploy.hosts.lab import one_site

CA_PATH = Path("a1/certificates/a1/cluster-ca.pem")


class Operator:
    """A directory with a topology and its own CAs."""

    def __init__(self, folder):
        folder.mkdir()
        self.file, self.certificates = folder / "t.toml", folder / "certificates"
        self.file.write_text(one_site())
        self.topology = topology.load(self.file)
        certificates.create(self.certificates, self.topology)

    def install(self, **options):
        assert all(ok is True for _, ok in certificates.renew(self.certificates, self.topology, {}))
        content = archive.host_archive(self.topology, self.topology.hosts[0])
        return configure.configure("lab", content, **options)


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(configure, "run", lambda *command: "")
    monkeypatch.setattr(shutil, "chown", lambda *path, **owner: None)
    for module in (system, configure):
        monkeypatch.setattr(module, "CONFIG", tmp_path / "etc")
    monkeypatch.setattr(configure, "_UNITS", tmp_path / "units")
    return tmp_path / "etc"


@pytest.fixture
def first(config, tmp_path):
    operator = Operator(tmp_path / "first")
    operator.install()
    return operator


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("force", [False, True])
def test_host_install_refuses_another_clusters_ca_without_changing_a_file(
    first, config, tmp_path, force
):
    before, second = contents(config), Operator(tmp_path / "second")
    with pytest.raises(AgentError, match=r"cluster-ca\.pem and shops-ca\.pem.*--allow-foreign-ca"):
        second.install(force=force)
    assert contents(config) == before
    assert str(config / CA_PATH) in second.install(allow_foreign_ca=True)


def test_install_is_refused_when_only_the_merchant_ca_differs_from_the_installed_one(first):
    for path in first.certificates.glob("shops-ca.*"):
        path.unlink()
    shutil.rmtree(first.certificates / "gateway")
    certificates.create(first.certificates, first.topology)
    with pytest.raises(AgentError, match=r"installed shops-ca\.pem,"):
        first.install()


@pytest.mark.soak(ci=True)
def test_ca_replacement_runbook_is_accepted_at_each_step(first, config, tmp_path):
    """A host accepts each step of a CA rotation: trust both, swap the key, drop the old CA."""
    new, own = Operator(tmp_path / "next").certificates, first.certificates
    with (own / "cluster-ca.pem").open("ab") as file:
        file.write((new / "cluster-ca.pem").read_bytes())
    first.install()
    for name in ("cluster-ca.key", "cluster-ca.pem"):
        shutil.copy(new / name, own)
        first.install()
    assert (config / CA_PATH).read_bytes() == (new / "cluster-ca.pem").read_bytes()


def test_ca_fingerprint_is_the_sha256_of_its_public_key():
    ca = authority.generate_ca("test")
    key = ca.key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    expected = {"cluster-ca.pem": [hashlib.sha256(key).hexdigest()]}
    assert trust.fingerprints({CA_PATH: b"comment\n" + ca.certificate_pem}) == expected
    assert trust.fingerprints({Path("service/files/cluster-ca.pem"): ca.certificate_pem}) == {}


@given(st.binary(max_size=40))
def test_ca_fingerprint_is_found_after_a_damaged_certificate_in_the_same_file(damaged):
    ca = authority.generate_ca("test").certificate_pem
    found = trust.fingerprints({CA_PATH: ssl.DER_cert_to_PEM_cert(damaged).encode() + ca})
    assert set(trust.fingerprints({CA_PATH: ca})["cluster-ca.pem"]) <= set(found["cluster-ca.pem"])


def test_ansible_inventory_lists_the_ca_fingerprints_of_each_host(tmp_path):
    operator = Operator(tmp_path / "first")
    archives = bundle.host_archives(operator.topology)
    inventory = bundle._ansible_inventory(operator.topology, bundle.Bundle("lab", "1", 1), archives)
    files = {CA_PATH.with_name(n): (operator.certificates / n).read_bytes() for n in trust.CA_FILES}
    assert inventory["all"]["hosts"]["h2"]["kessai_cas"] == trust.fingerprints(files)


def test_missing_certificate_directory_prompts_advice_to_copy_the_existing_one(
    tmp_path, monkeypatch
):
    """Without local certificates, commands advise copying those of the installed cluster."""
    monkeypatch.setenv("KESSAI_OFFLINE", "1")  # or it would search for a newer etcd
    file = tmp_path / "t.toml"
    file.write_text(one_site())
    assert "installed already, copy" in kessai("bundle", "-t", file, "--out", tmp_path / "b").stderr
    assert (
        "exists already, copy" in kessai("certificates", "issue", "backup/all", "-t", file).stderr
    )
    assert "installed already" in kessai("certificates", "create", "-t", file).stderr
    assert "installed already" not in kessai("certificates", "create", "-t", file).stderr


@pytest.mark.parametrize("command", ["create", "issue operator/all", "renew --offline"])
def test_certificates_command_refuses_to_overwrite_another_clusters_certificates(tmp_path, command):
    operator = Operator(tmp_path / "first")
    before = contents(operator.certificates)
    operator.file.write_text(one_site().replace('"lab"', '"production"'))
    result = kessai("certificates", *command.split(), "-t", operator.file)
    assert (result.exit_code, contents(operator.certificates)) == (1, before)
    assert "cluster lab, not production" in result.stderr
