"""Topologies of one and two sites on free ports, and clusters of stub programs."""

import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

from deploy.clusters.node_client import NodeStatus, leader_of
from deploy.local.processes import ProcessCluster
from deploy.topology import PLAIN, Coordinator, EtcdMember, Node, Site, Topology
from tests.ports import free_addresses
from tests.waiting import until


def on_free_ports(file: Path) -> str:
    """The text of a topology with one site or two, at addresses that nobody listens on."""
    text = file.read_text().replace("\nmetrics", '\nreplication = "127.0.0.1:7000"\nmetrics')
    addresses = iter(free_addresses(30))
    return re.sub(r"127\.0\.0\.1:7\d{3}", lambda _: next(addresses), text)


def node(name: str, address: Iterator[str]) -> Node:
    """A node at the next free addresses."""
    terminals, peers, metrics, replication = islice(address, 4)
    return Node(name, terminals, peers, metrics, replication=replication)


def topology(cluster: str = "small") -> Topology:
    """Nodes a1, a2, a3 and etcd members e1, e2, e3."""
    address = iter(free_addresses(18))
    return Topology(
        cluster=cluster,
        active_site="a",
        copies_min=2,
        sites=(Site("a", tuple(node(name, address) for name in ("a1", "a2", "a3"))),),
        etcd=tuple(EtcdMember(f"e{n}", "a", next(address), next(address)) for n in (1, 2, 3)),
        tls=PLAIN,  # stubs have no certificates
    )


def two_sites(cluster: str = "small") -> Topology:
    """Nodes a1, a2, b1, b2, an etcd member and a coordinator in each site and in a third place."""
    address = iter(free_addresses(22))

    def site(name: str) -> Site:
        return Site(name, tuple(node(f"{name}{number}", address) for number in (1, 2)))

    places = ("a", "b", "witness")
    return Topology(
        cluster=cluster,
        active_site="a",
        copies_min=2,
        sites=(site("a"), site("b")),
        etcd=tuple(
            EtcdMember(f"e{number}", place, next(address), next(address))
            for number, place in enumerate(places, 1)
        ),
        coordinators=tuple(Coordinator(f"c{place[0]}", place) for place in places),
        tls=PLAIN,
    )


def status(name: str, role: str = "follower", **changed: Any) -> NodeStatus:
    """The status of a node in a healthy cluster."""
    said = NodeStatus(
        node=name,
        disk_id=f"d{name}",
        site=name[0],
        role=role,
        epoch=5,
        leader="a1",
        leader_endpoint="127.0.0.1:7101",
        commit_index=90,
        applied_index=90,
        last_index=91,
        cluster_id="c1",
        active_site="a",
        copies_min=2,
        configuration_revision=3,
        in_sync=("a1/da1", "a2/da2", "a3/da3"),
        standby_in_sync=(),
        serving=role == "leader",
        reason="",
        peers=(),
        settled=1,
    )
    return replace(said, **changed)


def stub_cluster(
    root: Path,
    made_of: Topology | None = None,
    *,
    owned: bool = True,
    kind: type[ProcessCluster] = ProcessCluster,
) -> ProcessCluster:
    """A cluster of stubs and real etcd members; its first configuration is not made."""
    return kind(
        made_of or topology(),
        root,
        owned=owned,
        initialise=lambda made: None,
        command=lambda settings: [sys.executable, "-m", "tests.deploy.stub_node", str(settings)],
        watcher=lambda settings: ["sleep", "infinity"],
    )


def leading(
    cluster: ProcessCluster, met: Callable[[NodeStatus], bool] = lambda leader: True
) -> NodeStatus:
    """Wait for a serving leader whose status satisfies `met`, and return that status."""

    def look() -> NodeStatus | None:
        leader = leader_of(cluster.statuses())
        return leader if leader is not None and met(leader) else None

    return until(look, "such a node leads")
