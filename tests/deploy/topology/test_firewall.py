"""The `[firewall]` table, and its rules in a real kernel."""

import json
import subprocess
import sys

import pytest

from deploy import topology
from deploy.local.tools import nft
from deploy.topology import Firewall, TopologyError
from tests.deploy.hosts.lab import STAGING, one_site

LIMIT = "\n[firewall]\nnew_connections_per_s = 200\n"


def load(tmp_path, text, base=topology.FOLDER / "renewed-3node.toml"):
    (tmp_path / "topology.toml").write_text(base.read_text() + text)
    return topology.load(tmp_path / "topology.toml")


def test_exempt_addresses_are_normalised(tmp_path):
    loaded = load(tmp_path, LIMIT + 'exempt = [" 198.18.0.7", "198.18.1.0/24", "0:0::1"]')
    assert loaded.firewall == Firewall(200, ("198.18.0.7/32", "198.18.1.0/24", "::1/128"))


@pytest.mark.parametrize(
    ("text", "network"),
    [
        ("::ffff:198.18.0.7", "198.18.0.7/32"),
        ("[::ffff:198.18.0.7]", "198.18.0.7/32"),
        ("::ffff:198.18.1.0/120", "198.18.1.0/24"),
        ("[::1]", "::1/128"),
    ],
)
def test_exempt_address_may_be_spelled_as_ss_prints_it(tmp_path, text, network):
    assert load(tmp_path, LIMIT + f'exempt = ["{text}"]').firewall.exempt == (network,)


@pytest.mark.parametrize("text", ["gateway", "198.18.0.1/24", "::1%lo", "::1 } accept #", ""])
def test_exempt_takes_nothing_but_addresses(tmp_path, text):
    with pytest.raises(TopologyError, match=r"exempt.*expected an IP address"):
        load(tmp_path, LIMIT + f"exempt = [{json.dumps(text)}]")


def test_hosts_that_are_known_only_by_name_must_be_exempted(tmp_path):
    with pytest.raises(TopologyError, match=r"firewall.exempt.*tokyo-1.*nagoya-1"):
        load(tmp_path, LIMIT, STAGING)
    assert load(tmp_path, LIMIT + 'exempt = ["198.18.77.0/24"]', STAGING).firewall


@pytest.mark.parametrize("terminals", ["h1", "198.18.0.1"])
def test_further_path_does_not_stand_for_a_hosts_main_address(tmp_path, terminals):
    text = one_site(["h1"]).replace('"h1:7101"', f'"{terminals}:7101"\npaths = ["198.18.1.1"]')
    (tmp_path / "base.toml").write_text(text)
    if terminals == "h1":
        with pytest.raises(TopologyError, match=r"firewall.exempt.*h1"):
            load(tmp_path, LIMIT, tmp_path / "base.toml")
    else:
        assert load(tmp_path, LIMIT, tmp_path / "base.toml").firewall


DIAL = """
import json, socket

def admitted(source, port, count):
    total = 0
    for _ in range(count):
        with socket.socket() as client:
            client.bind((source, 0))
            total += client.connect_ex(("198.18.0.1", port)) == 0
    return total

payments, control = (socket.create_server(("198.18.0.1", port)) for port in (7101, 7201))
first = socket.create_connection(("198.18.0.1", 7101), source_address=("198.18.0.2", 0))
result = {
    "terminals": admitted("198.18.0.2", 7101, 30),
    "other port": admitted("198.18.0.2", 7201, 30),
    "cluster": admitted("198.18.0.3", 7101, 30),
    "exempt": admitted("198.18.1.9", 7101, 30),
}
first.sendall(b"sale")
print(json.dumps(result | {"connected": payments.accept()[0].recv(4).decode()}))
"""


@pytest.mark.soak
def test_kernel_refuses_only_the_excess_of_new_terminal_connections(tmp_path):
    firewall = Firewall(1, ("198.18.1.0/24", "198.18.1.9/32"))
    (tmp_path / "rules").write_text(firewall.ruleset("node-1", 7101, ["198.18.0.3", "::2"]))
    load_rules = " ".join([*nft.command(nft.find()), "-f rules"])
    script = (
        "ip link set lo up && ip route add local 198.18.0.0/16 dev lo && "
        f'{load_rules} && {load_rules} && exec "$@"'
    )
    unshare = ["unshare", "--net", "--map-root-user", "sh", "-c", script, "sh"]
    output = subprocess.check_output([*unshare, sys.executable, "-c", DIAL], cwd=tmp_path)
    result = json.loads(output)
    assert result.pop("terminals") < 15
    assert result == {"other port": 30, "cluster": 30, "exempt": 30, "connected": "sale"}
