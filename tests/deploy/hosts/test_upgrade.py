"""upgrade.yml between release a6be0eb and this one, under load."""

import re

import pytest

from tests.deploy.hosts.lab import Lab, one_site
from tests.deploy.hosts.old_release import generate_files
from tests.deploy.hosts.payer import paying

pytestmark = pytest.mark.soak


def test_earlier_release_is_upgraded_rolled_back_and_upgraded_again_under_load(tmp_path):
    with Lab(tmp_path, ["h1", "h2", "h3"]) as lab:
        text = re.sub(r'"(h\d):', lambda name: f'"{lab.addresses[name[1]]}:', one_site())
        checkout = generate_files(tmp_path, re.sub(r"\[\[hosts\]\]\n(.+\n)+", "", text))
        lab.topology_file.write_text(text)
        lab.kessai("bundle", "--out", "old", "--servers-from", checkout)
        lab.kessai("bundle", "--out", "new")
        lab.playbook("install.yml", bundle="old")
        for n in (1, 2):  # a3 keeps the settings that this release generated
            lab.run("scp", f"a{n}.json", f"root@h{n}:/etc/kessai/a{n}/settings.json")
        lab.kessai("up")
        lab.await_healthy()

        def files():
            return [lab.on(host, "tar c /etc/kessai | sha256sum").stdout for host in lab.addresses]

        def upgraded():  # a6be0eb does not report this field
            script = (
                "from deploy.clusters.cluster_status import *; from deploy.topology import find\n"
                "nodes = poll_nodes(find('topology.toml').control_endpoints, 60).values()\n"
                "print(sum(each.certificate_expires_ms > 0 for each in nodes))"
            )
            return int(lab.run("python", "-c", script).stdout)

        before = files()
        refused = lab.playbook("install.yml", bundle="new", check=False)
        assert refused.returncode
        assert "run upgrade.yml first" in refused.stdout
        assert upgraded() == 0
        with paying(lab):
            for bundle, count in (("new", 3), ("old", 0), ("new", 3)):
                plan = lab.kessai("upgrade", "plan", "--bundle", bundle, check=False)
                if bundle == "old" and plan.returncode:  # depends on the version of etcd
                    assert "`kessai etcdctl -t TOPOLOGY auth disable`" in plan.stderr
                    lab.kessai("etcdctl", "-t", lab.topology_file, "auth", "disable")
                output = lab.playbook("upgrade.yml", "-v", bundle=bundle).stdout
                assert upgraded() == count
                planned = re.findall(r"h\d", re.search(r'\\"hosts\\": \[.*?\]', output)[0])
                assert re.findall(r"Install the package.*\nchanged: \[(h\d)", output) == planned
            assert lab.json("upgrade", "finish")["log_format"] > 3
        assert files() == before
        assert "changed:" not in lab.playbook("upgrade.yml", bundle="new").stdout
        too_late = lab.playbook("upgrade.yml", bundle="old", check=False)
        assert too_late.returncode
        assert "cannot roll back" in too_late.stdout
        assert upgraded() == 3
        lab.kessai("audit", "--full")


def test_upgrade_playbook_refuses_an_unhealthy_cluster_unless_forced(tmp_path):
    with Lab(tmp_path, ["h1"]) as lab:
        lab.install(one_site(["h1"]), start=False)
        lab.on("h1", "dpkg --remove kessai")
        assert "needs a healthy cluster" in lab.playbook("upgrade.yml", check=False).stdout
        lab.on("h1", "test ! -e /usr/bin/kessai")
        lab.playbook("upgrade.yml", "--limit", "h1", "-e", "force=true")
        lab.on("h1", "kessai --version")
