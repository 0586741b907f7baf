"""A server may have the name of a certificate role that was added after the second release."""

import io
import tarfile
from pathlib import Path

import pytest

from coordinator.tls.connections import Credentials
from coordinator.tls.names import Role
from deploy import topology
from deploy.hosts.archive import host_archive
from deploy.tls import certificates
from deploy.tls.checks import check_all
from tests.deploy.hosts.lab import one_site


def load(tmp_path, name, more=""):
    (tmp_path / "t.toml").write_text(one_site().replace('"a1"', f'"{name}"') + more)
    return topology.load(tmp_path / "t.toml")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("role", [Role.BACKUP, Role.SALES, Role.MERCHANT])
def test_node_with_the_name_of_a_client_role_keeps_its_own_certificate(tmp_path, role):
    """A node named like a client role does not share its certificate with that role."""
    service = f'[[hosts.services]]\nname = "s"\ncommand = ["x"]\ncertificates = ["{role}"]\n'
    loaded = load(tmp_path, role, service)
    folder = Path(loaded.tls)
    for _ in range(2):
        certificates.create(folder, loaded)
        certificates.issue(folder, "lab", role, "all")
        list(certificates.renew(folder, loaded, {}))
    findings = list(check_all(folder, loaded))
    assert all(each.ok for each in findings)
    assert [str(each.holder) for each in findings].count(f"{role}/all") == 1
    assert Credentials(Path(loaded.certificate(role.value))).identity.holder == f"node/{role}"
    assert loaded.credentials(role).identity.holder == f"{role}/all"
    with tarfile.open(fileobj=io.BytesIO(host_archive(loaded, loaded.hosts[-1]))) as tar:
        keys = [name for name in tar.getnames() if Path(name).match("s/*/*/*/certificate.pem")]
        assert keys == [f"s/certificates/{role}/all/certificate.pem"]
        assert f"s/certificates/{role}/certificate.pem" not in tar.getnames()


def test_reserved_node_name_is_rejected_with_an_error_that_quotes_it(tmp_path):
    with pytest.raises(topology.TopologyError, match="the name 'operator' is taken"):
        load(tmp_path, "operator")
