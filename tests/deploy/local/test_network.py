"""Connectivity in the network namespaces under partitions, switch failures and loss."""

import ipaddress
import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from deploy.clusters import ClusterError
from deploy.clusters.interface import Cut, Delay, Loss, SwitchDown, SwitchLoss
from deploy.local.network.layout import Layout
from deploy.local.network.network import Network
from deploy.state import PROJECT
from deploy.topology import DEFAULT, FOLDER, Topology, check, load
from deploy.topology.rules import NAMESPACES, split
from tests.deploy.cases import soak_except
from tests.deploy.local.netns_inside import NetworkHarness
from tests.waiting import until

# Whoever must answer is waited for; whoever must not is given this long to be heard after all.
PATIENCE_S, SILENCE_S = 20.0, 0.6
MANY = 600

# Pairs within a site, between the sites, and from the other places into site a.
PAIRS = [("a1", "a2"), ("a1", "b1"), ("b1", "a1"), ("cw", "a3"), ("terminals", "a1")]
APART = Cut("site:a", "site:b"), Cut("site:b", "site:a")


@pytest.fixture(scope="module")
def built() -> Iterator[NetworkHarness]:
    with NetworkHarness() as made:
        yield made


@pytest.fixture
def net(built: NetworkHarness) -> Iterator[NetworkHarness]:
    yield built
    built.set()
    assert reach(built) == ["ok"] * len(PAIRS)


def reach(net: NetworkHarness, patience_s: float = PATIENCE_S) -> list[str]:
    """The result of a UDP probe for each of `PAIRS`."""
    return net.probe(*((here, "udp", there, patience_s) for here, there in PAIRS))


def counted(
    net: NetworkHarness, here: str, there: str, count: int = MANY, switch: int = 0
) -> tuple[int, float]:
    (found,) = net.probe((here, "count", there, count), switch=switch)
    answered, median_ms = found.split()
    return int(answered), float(median_ms)


def assert_full_connectivity(net: NetworkHarness) -> None:
    hosts = [name for name, host in net.layout.hosts.items() if not host.forwards]
    third = set(net.layout.places.get("witness", ()))  # has no link to the terminals
    pairs = [
        (here, there)
        for here, there in itertools.permutations(hosts, 2)
        if "terminals" not in (here, there) or third.isdisjoint((here, there))
    ]
    found = net.probe(*((here, "tcp", there, PATIENCE_S) for here, there in pairs))
    assert [pair for pair, came in zip(pairs, found, strict=True) if came != "ok"] == []
    for each in third:
        assert net.probe((each, "tcp", "terminals", PATIENCE_S)) == ["unreachable"]


@pytest.mark.soak(ci=True)
def test_hosts_reach_each_other_in_the_default_topology(built: NetworkHarness) -> None:
    assert_full_connectivity(built)


@pytest.mark.soak
@pytest.mark.parametrize("path", sorted(FOLDER.glob("*.toml")), ids=lambda path: path.stem)
def test_hosts_reach_each_other_in_every_built_in_topology(path: Path) -> None:
    """In the simulated network of each built-in topology, every host can reach every other.

    This includes sites with one switch, and topologies with one site.
    """
    with NetworkHarness(path) as net:
        assert_full_connectivity(net)


@pytest.mark.soak(ci=True)
def test_site_partition_drops_packets_but_the_management_host_reaches_both_sides(
    net: NetworkHarness,
) -> None:
    net.set(*APART)
    assert reach(net, SILENCE_S) == ["ok", "silent", "silent", "ok", "ok"]
    assert net.probe(("a1", "tcp", "b1", SILENCE_S)) == ["silent"]
    assert net.probe(("room", "tcp", "a1", 20.0), ("b1", "tcp", "room", 20.0)) == ["ok", "ok"]


@pytest.mark.soak(ci=True)
def test_tcp_connection_survives_a_temporary_partition(net: NetworkHarness) -> None:
    assert net.probe(("a1", "hold", "b1", PATIENCE_S)) == ["ok"]
    net.set(*APART)
    assert net.probe(("a1", "talk", "b1", SILENCE_S)) == ["silent"]
    net.set()
    assert net.probe(("a1", "talk", "b1", PATIENCE_S)) == ["ok"]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("wrong", "hears"), [(APART[0], 0), (APART[1], 30)])
def test_one_way_partition_drops_packets_in_that_direction_only(
    net: NetworkHarness, wrong: Cut, hears: int
) -> None:
    # b1 counts what comes to it from a1, whether or not its answers get back.
    before = counter(net, "b1", "Udp", "InDatagrams")
    net.set(wrong)
    assert counted(net, "a1", "b1", 30)[0] == 0
    assert counter(net, "b1", "Udp", "InDatagrams") - before == hears


def counter(net: NetworkHarness, host: str, protocol: str, name: str) -> int:
    """What a host's kernel has counted."""
    text = net.run(host, "cat", "/proc/net/snmp")
    names, values = (line.split() for line in text.splitlines() if line.startswith(f"{protocol}:"))
    return int(values[names.index(name)])


@pytest.mark.soak(ci=True)
def test_partition_between_two_hosts_applies_on_every_switch(net: NetworkHarness) -> None:
    net.set(Cut("a1", "a2"), Cut("a2", "a1"))
    for switch in (0, 1, 2):
        assert counted(net, "a1", "a2", 20, switch)[0] == 0
        assert counted(net, "a1", "a3", 20, switch)[0] == 20


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("number", soak_except([1, 2], 1))
def test_traffic_continues_without_loss_when_one_switch_is_down(
    net: NetworkHarness, number: int
) -> None:
    assert net.probe(("a1", "hold", "a2", PATIENCE_S)) == ["ok"]
    net.set(SwitchDown(f"switch:a/{number}"))
    assert net.probe(("a1", "talk", "a2", PATIENCE_S)) == ["ok"]
    assert counted(net, "a1", "a2", 200)[0] == 200
    assert counted(net, "terminals", "a1", 200)[0] == 200
    net.set()
    assert counted(net, "a1", "a2", 200)[0] == 200


@pytest.mark.soak(ci=True)
def test_site_with_both_switches_down_is_reachable_only_from_the_management_host(
    net: NetworkHarness,
) -> None:
    """With both its network switches down, a site is cut off from all but the operator's host."""
    net.set(SwitchDown("switch:a/1"), SwitchDown("switch:a/2"))
    assert reach(net) == ["unreachable"] * len(PAIRS)
    assert net.probe(("room", "tcp", "a1", 20.0), ("b1", "tcp", "b2", 20.0)) == ["ok", "ok"]
    net.set(SwitchDown("switch:a/1"))
    assert reach(net) == ["ok"] * len(PAIRS)


@pytest.mark.soak(ci=True)
def test_host_with_one_port_down_is_reached_through_the_other_switch(net: NetworkHarness) -> None:
    one, other = SwitchDown("switch:a/1", "a1"), SwitchDown("switch:a/2", "a2")
    net.set(one)
    assert counted(net, "a2", "a1", 200)[0] == 200
    net.set(one, other)  # no switch has both of them any more
    assert counted(net, "a1", "a2", 200)[0] == 200
    net.set(one, SwitchDown("switch:a/2", "a1"))
    assert reach(net) == ["unreachable", "unreachable", "unreachable", "ok", "unreachable"]
    for switch in ("sa1", "sa2"):  # nothing went in a circle until its time was up
        assert counter(net, switch, "Icmp", "OutTimeExcds") == 0


@pytest.mark.soak(ci=True)
def test_lossy_switch_drops_its_share_of_packets_without_rerouting(net: NetworkHarness) -> None:
    net.set(SwitchLoss("switch:a/1", 0.4))
    expected = MANY * 0.6**2  # there and back
    assert counted(net, "a1", "a2")[0] == pytest.approx(expected, abs=MANY * 0.1)
    for here in ("a2", "terminals"):  # to the address that is bound to the other one
        assert counted(net, here, "a1", 200, 2)[0] == 200
    net.set(SwitchLoss("switch:a/1", 0.4), SwitchDown("switch:a/1"))
    assert counted(net, "a1", "a2", 200)[0] == 200


@pytest.mark.soak(ci=True)
def test_delay_and_loss_apply_to_the_link_between_sites(net: NetworkHarness) -> None:
    ways = ("site:a", "site:b"), ("site:b", "site:a")
    net.set(*(Delay(*way, 30) for way in ways), *(Loss(*way, 0.3) for way in ways))
    answered, median_ms = counted(net, "a1", "b1")
    assert answered == pytest.approx(MANY * 0.49, abs=MANY * 0.1)
    assert median_ms >= 60
    net.set(Delay("site:a", "site:b", 10), Delay("site:a", "site:b", 15))
    answered, median_ms = counted(net, "a1", "b1", 200)
    assert answered == 200
    assert 25 <= median_ms < 60
    assert net.probe(("a1", "tcp", "b1", PATIENCE_S)) == ["ok"]


@pytest.mark.soak(ci=True)
def test_network_fault_with_an_unknown_target_is_rejected(net: NetworkHarness) -> None:
    with pytest.raises(AssertionError, match="no 'b9' here; expected one of site:a"):
        net.set(*APART, Cut("a1", "b9"))
    for wrong in (SwitchDown("switch:a/3"), SwitchDown("switch:a/1", "b1")):
        with pytest.raises(AssertionError, match="no "):
            net.set(*APART, wrong)


# --- what it is made of, before anything is built -------------------------------------------------

TOPOLOGIES = sorted(FOLDER.glob("*.toml"))


def addresses(topology: Topology) -> dict[str, str]:
    """Every address of a topology, keyed by a description that ends with the host's name."""
    found = [pair for node in topology.nodes for pair in node.addresses()]
    return dict([*found, *(pair for member in topology.etcd for pair in member.addresses())])


@pytest.mark.parametrize("path", TOPOLOGIES, ids=lambda path: path.stem)
def test_network_layout_changes_only_the_topologys_addresses_and_makes_them_unique(
    path: Path,
) -> None:
    """Mapping a topology onto the simulated network changes only its IPs, each one unique."""
    asked = load(path)
    made = Layout(asked)
    given = [each for host in made.hosts.values() for each in host.addresses]
    assert len(set(given)) == len(given)
    assert all(ipaddress.ip_address(each) in NAMESPACES for each in given)
    check(made.topology, path)
    for whose, before in addresses(asked).items():
        host = whose.rpartition(" ")[2]
        assert addresses(made.topology)[whose] == f"{made.hosts[host].address}:{split(before)[1]}"
    for moved, before in zip(made.topology.acquirers, asked.acquirers, strict=True):
        assert moved.address == f"{made.hosts['terminals'].address}:{split(before.address)[1]}"
    unmoved = {"sites": asked.sites, "etcd": asked.etcd, "acquirers": asked.acquirers}
    assert msgspec.structs.replace(made.topology, **unmoved) == asked


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({"name": "room"}, "two hosts would be called 'room'"),
        ({"name": "terminals"}, "two hosts would be called 'terminals'"),
        ({"name": "sa1"}, "two hosts would be called 'sa1'"),
        ({"place": "terminals"}, "a place cannot be called 'terminals'"),
    ],
)
def test_network_layout_refuses_a_reserved_host_or_failure_domain_name(
    changed: dict[str, str], words: str
) -> None:
    topology = load(DEFAULT)
    first, *others = topology.etcd
    renamed = msgspec.structs.replace(first, **changed)
    with pytest.raises(ClusterError, match=words):
        Layout(msgspec.structs.replace(topology, etcd=(renamed, *others)))


# --- entered once, and the machine sees nothing of it ---------------------------------------------


def machine() -> tuple[str, list[str], list[str]]:
    """The mounts, named namespaces and interfaces that are visible on this machine."""
    names = Path("/run/netns")
    return (
        Path("/proc/self/mountinfo").read_text(),
        sorted(each.name for each in names.iterdir()) if names.is_dir() else [],
        sorted(line.split(":")[0] for line in Path("/proc/net/dev").read_text().splitlines()[2:]),
    )


def users_of(namespaces: set[str]) -> list[str]:
    """The processes that are in one of these network namespaces."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.readlink(process / "ns/net") in namespaces:
                found.append(process.name)
    return found


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("number", soak_except([None, signal.SIGKILL], signal.SIGKILL))
@pytest.mark.alone  # it compares the machine's mounts and interfaces
def test_network_leaves_no_process_or_namespace_after_exit_or_sigkill(
    number: signal.Signals | None,
) -> None:
    before = machine()
    with NetworkHarness(FOLDER / "legacy-2node.toml") as made:
        hosts = [name for name, host in made.layout.hosts.items() if not host.forwards]
        mine = {made.run(host, "readlink", "/proc/self/ns/net").strip() for host in hosts}
        assert len(mine) == len(hosts)
        # Faults with programs and rules of their own, which nobody ends.
        made.set(Delay("site:a", "site:b", 50), SwitchLoss("switch:a/1", 0.5))
        assert users_of(mine)
        if number is not None:
            made.process.send_signal(number)
            made.process.wait()
    until(lambda: not users_of(mine), "all have seen that their input has ended")
    assert machine() == before


@pytest.mark.soak(ci=True)
def test_entering_namespaces_re_executes_once_and_networks_can_be_rebuilt() -> None:
    """Entering a network namespace re-executes once; torn-down networks leave no routes."""
    code = (
        "import sys; from deploy.local.network.namespaces import enter, inside\n"
        "print('begun', inside(), sys.argv[1:], flush=True)\n"
        "enter(); enter()\n"
        "from pathlib import Path\n"
        "from deploy.local.network.network import Network\n"
        "from deploy.topology import find\n"
        "def seen(): return [Path('/proc/net', n).read_text() for n in ('route', 'fib_trie')]\n"
        "for _ in range(2):\n"
        "    with Network(find('legacy-2node')): pass\n"
        "    print('198.18' in ''.join(seen()), len(open('/proc/net/dev').readlines()))\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, "x", "-y"], cwd=PROJECT, capture_output=True, text=True
    )
    begun, again, first, second = done.stdout.splitlines()
    assert (begun, again) == ("begun False ['x', '-y']", "begun True ['x', '-y']"), done.stderr
    assert first == second
    assert first.startswith("False")


@pytest.mark.soak(ci=True)
def test_network_refuses_to_build_outside_a_private_namespace() -> None:
    before = machine()
    with pytest.raises(ClusterError, match="call `enter` first"), Network(load(DEFAULT)):
        pass
    assert machine() == before
