"""Prepares a cluster backend, and opens a temporary cluster on it."""

import logging
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.interface import NETWORK, Ability, NotAble
from deploy.local import etcd, started
from deploy.local.containers import IMAGE, DockerCluster
from deploy.local.docker import compose, engine, image
from deploy.local.kinds import Kind as Kind  # `bench` opens a checkout of 0.9.0 by the same names
from deploy.local.netns import NetnsCluster
from deploy.local.network import namespaces, network
from deploy.local.ports import on_free_loopback, without_hosts
from deploy.local.postgres import patroni, programs
from deploy.local.postgres.cluster import NetnsPatroniCluster, PatroniCluster
from deploy.local.processes import ProcessCluster
from deploy.local.tools import faketime, nft
from deploy.ownership import take_over
from deploy.packages import add_extra
from deploy.topology import Topology, rules
from deploy.topology.acquirers import simulate_all

KINDS: Final[dict[Kind, type[ProcessCluster]]] = {
    Kind.PROCESSES: ProcessCluster,
    Kind.NETNS: NetnsCluster,
    Kind.DOCKER: DockerCluster,
}
PATRONI_KINDS: Final[dict[Kind, type[ProcessCluster]]] = {
    Kind.PROCESSES: PatroniCluster,
    Kind.NETNS: NetnsPatroniCluster,
}


def enter(
    kind: Kind,
    needs: Collection[Ability],
    report: Callable[[str], None],
    topologies: Iterable[Topology] = (),
) -> None:
    """Downloads tools and sets up Docker or a network namespace for running test clusters.

    Raises `ClusterError`.
    This may re-execute the current command in a network namespace, so call it first.
    """
    os.environ.pop("KESSAI_TLS", None)  # exported for another cluster; ours has its own CA
    topologies = list(topologies)
    if kind is Kind.DOCKER:
        for each in topologies:
            compose.refuse_acquirers(each)
    if any(each.acquirers for each in topologies):
        add_extra("acquirers")
    if any(each.postgres for each in topologies):
        _patroni_backend(kind)
        add_extra("postgres")
        programs.find(report)
        patroni.find(report)
    if kind is Kind.DOCKER and NETWORK & set(needs):
        if os.geteuid() != 0:
            raise ClusterError("network faults in containers need root: use sudo, or `--on netns`")
        nft.find(report=report)
    if kind is Kind.DOCKER and IMAGE not in os.environ:
        with engine.running(report) as found:
            engine.check_local(found.client)
            built = image.build(found.client, report)
            if not found.inside:
                os.environ[IMAGE] = built
                return
            found = replace(found, environment={**found.environment, IMAGE: built})
            status = found.run([sys.executable, *sys.orig_argv[1:]])
        sys.exit(status)
    if kind is Kind.NETNS and not namespaces.inside():
        # The namespace has no outside network, so download tools first.
        etcd.find(report=report)
        namespaces.check_allowed()  # the other tools are of no use without one
        nft.find(report=report)
        if Ability.CLOCK in needs:
            faketime.find(report=report)
        namespaces.enter()
    if kind is Kind.NETNS and NETWORK & set(needs):
        network.check_dropping()


@contextmanager
def opened(kind: Kind, topology: Topology, root: Path, **options: Any) -> Iterator[ProcessCluster]:
    """Context manager that creates an isolated, empty test cluster without starting it.

    `options` are passed to `ProcessCluster`. Raises `ClusterError`.
    """
    if topology.external_etcd:
        raise ClusterError(
            "a temporary cluster would share its keys in [external_etcd] with the real one: "
            "use a topology with [[etcd]] members"
        )
    # Test payments must never reach a real acquirer.
    topology = msgspec.structs.replace(
        without_hosts(topology), acquirers=simulate_all(topology.acquirers)
    )
    if topology.secured:  # never reuse another cluster's certificates
        topology = msgspec.structs.replace(topology, tls="")
    if topology.rtt_ms and kind is not Kind.NETNS:
        logging.getLogger(__name__).warning("rtt_ms is ignored outside network namespaces")
    if topology.firewall and kind is not Kind.NETNS:
        logging.getLogger(__name__).warning("[firewall] is ignored outside network namespaces")
    backend = KINDS[kind]
    if topology.postgres:
        backend, topology = _patroni_backend(kind), _with_own_database(topology)
    with (
        on_free_loopback(topology) if kind is Kind.PROCESSES else nullcontext(topology) as moved,
        backend(moved, root, owned=True, **options) as cluster,
    ):
        cluster.clear()
        started.remove_markers(root)
        take_over(root)
        yield cluster


def _patroni_backend(kind: Kind) -> type[ProcessCluster]:
    """Returns the class that runs a local PostgreSQL cluster in the given test environment.

    Raises `NotAble` if `kind` does not support one.
    """
    if kind not in PATRONI_KINDS:
        raise NotAble(f"a local Patroni cluster runs on {' or '.join(PATRONI_KINDS)}, not {kind}")
    return PATRONI_KINDS[kind]


def _with_own_database(topology: Topology) -> Topology:
    """Returns the topology without its PostgreSQL DSN, so that a local test database is used.

    A temporary cluster must never use the user's database.
    """
    assert topology.postgres is not None
    replace = msgspec.structs.replace
    topology = replace(topology, postgres=replace(topology.postgres, dsn=""))
    for rule in rules.postgres(topology):
        raise ClusterError(f"{topology.cluster} cannot run with a local database: {rule}")
    return topology
