"""On installed hosts, a foreign CA and a second initialisation are refused."""

import shutil

import pytest

from tests.deploy.hosts.lab import Lab, one_site

pytestmark = pytest.mark.soak

CHECKSUMS = "find /etc/kessai -type f | sort | xargs sha256sum"


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """A cluster of one node on h1, beside the unused host h2."""
    with Lab(tmp_path_factory.mktemp("lab"), ["h1", "h2"]) as lab:
        lab.install(one_site(["h1"]))
        yield lab


def test_up_and_init_are_refused_after_total_data_loss(lab):
    """`kessai up` and `init` do not create an empty ledger on hosts that lost all their data."""
    key = lab.json("pay", "--deadline", "120")["key"]
    lab.kessai("down", "--yes")
    lab.on("h1", "rm -r /var/lib/kessai/*")
    shutil.rmtree(lab.state / "clusters" / "lab")  # a second operator has no record
    assert "backup restore" in lab.kessai("up", check=False).stderr
    assert not lab.on("h1", "ls /var/lib/kessai").stdout
    lab.on("h1", "systemctl start kessai-etcd@e1 kessai-node@a1")  # as after a reboot
    lab.await_success("h1", "test -e /var/lib/kessai/a1/alive")
    for command in ("up", "init"):
        assert "backup restore" in lab.kessai(command, check=False).stderr
    lab.kessai("up", "--new-ledger")
    assert lab.kessai("inquire", key, check=False).returncode == 1


def test_playbooks_refuse_a_foreign_ca_before_changing_any_host(lab):
    """Ansible install and upgrade change no host if the bundle's CA is not the installed one."""
    before, other = lab.on("h1", CHECKSUMS).stdout, lab.folder / "other" / "t.toml"
    other.parent.mkdir()
    other.write_text(one_site(["h1"]) + '\n[[hosts]]\nname = "h2"\nssh = "admin@h2"\n')
    lab.kessai("certificates", "create", "-t", other)
    lab.kessai("bundle", "-t", other, "--out", "foreign")
    for playbook in ("install.yml", "upgrade.yml"):
        done = lab.playbook(playbook, "-e", "force=true", bundle="foreign", check=False)
        assert done.returncode
        assert "h1: the bundle shares no CA" in done.stdout
    assert lab.on("h1", CHECKSUMS).stdout == before
    lab.on("h2", "test ! -e /usr/bin/kessai")
    assert "changed=0" in lab.playbook("install.yml").stdout
    lab.playbook("install.yml", "--limit", "h1", "-e", "allow_foreign_ca=true", bundle="foreign")
    assert lab.on("h1", CHECKSUMS).stdout != before
    lab.playbook("install.yml", "-e", "allow_foreign_ca=true")


def test_upgrade_records_the_cluster_id_on_the_host(lab):
    """The upgrade playbook writes `/etc/kessai/cluster.id` on a host that lacks the file."""
    recorded = lab.on("h1", "cat /etc/kessai/cluster.id && rm /etc/kessai/cluster.id").stdout
    lab.on("h1", "sed -i 's/^Version: 0.*+py.*/Version: 0.1/' /var/lib/dpkg/status")
    lab.await_healthy()
    lab.playbook("upgrade.yml", "-e", "force=true")
    assert lab.on("h1", "cat /etc/kessai/cluster.id").stdout == recorded
