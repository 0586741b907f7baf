"""A node's limit of new connections, on a host with a real systemd and nftables."""

import pytest

from tests.deploy.hosts.lab import Lab, one_site

pytestmark = pytest.mark.soak

LIMIT = '\n[firewall]\nnew_connections_per_s = 150\nexempt = ["198.18.77.11"]\n'
RULES = "nft list table inet kessai_connections_a1"


def test_limit_is_loaded_with_the_node_and_removed_with_it_or_its_setting(tmp_path):
    with Lab(tmp_path, ["h1"]) as lab:
        lab.topology_file.write_text(one_site(["h1"]) + LIMIT)
        lab.kessai("certificates", "create")
        lab.kessai("bundle")
        lab.playbook("install.yml")
        lab.kessai("up")
        lab.kessai("pay", "--deadline", "120")
        lab.on("h1", f"{RULES} | grep -E 'rate 150/second .* packets [1-9]'")
        lab.on("h1", f"systemctl stop kessai-node@a1 && ! {RULES}")
        lab.on("h1", f"systemctl start kessai-node@a1 && {RULES}")

        lab.topology_file.write_text(one_site(["h1"]))
        lab.kessai("bundle")
        lab.playbook("install.yml")
        lab.on("h1", f"systemctl restart kessai-node@a1 && ! {RULES}")
        lab.await_healthy()  # systemd does not wait for the node to listen
        lab.kessai("pay", "--deadline", "120")
