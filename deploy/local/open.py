"""Which kind of cluster something is played on: the first that can do all it needs."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

import msgspec

from deploy.clusters import ClusterError
from deploy.clusters.interface import NETWORK, Ability, NotAble
from deploy.local import etcd
from deploy.local.containers import IMAGE, DockerCluster
from deploy.local.docker import engine, image
from deploy.local.netns import NetnsCluster
from deploy.local.network import namespaces, network
from deploy.local.ports import beside_others
from deploy.local.processes import ProcessCluster
from deploy.local.tools import faketime, nft
from deploy.topology import Topology


class Kind(StrEnum):
    """Processes side by side on loopback, each host in a network namespace, or in a container."""

    PROCESSES = "processes"
    NETNS = "netns"
    DOCKER = "docker"


KINDS: Final[dict[Kind, type[ProcessCluster]]] = {
    Kind.PROCESSES: ProcessCluster,
    Kind.NETNS: NetnsCluster,
    Kind.DOCKER: DockerCluster,
}


def choose(who: str, needs: Collection[Ability], kind: Kind | None = None) -> Kind:
    """`kind`, or the first that is able. Raises `NotAble` saying what `who` needs in vain."""
    for each in KINDS if kind is None else (kind,):
        if KINDS[each].ABLE.issuperset(needs):
            return each
    lacking = ", ".join(sorted(set(needs) - KINDS[kind or Kind.NETNS].ABLE))
    raise NotAble(f"{who} needs {lacking}, which {kind or 'no kind of cluster'} does not have")


def enter(kind: Kind, needs: Collection[Ability], say: Callable[[str], None]) -> None:
    """Go where clusters of this kind can be opened. This may begin the program anew elsewhere, so
    it is called before anything else is done. Raises `ClusterError`."""
    os.environ.pop("KESSAI_TLS", None)  # exported for another cluster; ours has its own CA
    if kind is Kind.DOCKER and NETWORK & set(needs):
        if os.geteuid() != 0:
            raise ClusterError("network faults in containers need root: use sudo, or `--on netns`")
        nft.find(say=say)
    if kind is Kind.DOCKER and IMAGE not in os.environ:
        with engine.running(say) as found:
            engine.check_local(found.client)
            built = image.build(found.client, say)
            if not found.inside:
                os.environ[IMAGE] = built
                return
            found = replace(found, environment={**found.environment, IMAGE: built})
            status = found.run([sys.executable, *sys.orig_argv[1:]])
        sys.exit(status)
    if kind is Kind.NETNS and not namespaces.inside():
        # From there nothing can be fetched any more.
        etcd.find(say=say)
        nft.find(say=say)
        if Ability.CLOCK in needs:
            faketime.find(say=say)
        namespaces.enter()
    if kind is Kind.NETNS and NETWORK & set(needs):
        network.check_dropping()


@contextmanager
def opened(kind: Kind, topology: Topology, root: Path, **options: Any) -> Iterator[ProcessCluster]:
    """An empty cluster of our own below `root`, not started yet, for as long as the block lasts;
    others may run beside it. `options` as for `ProcessCluster`. Raises `ClusterError`."""
    if topology.secured:  # a cluster's own certificates are no other one's
        topology = msgspec.structs.replace(topology, tls="")
    made_of = beside_others(topology) if kind is Kind.PROCESSES else topology
    with KINDS[kind](made_of, root, owned=True, **options) as cluster:
        cluster.clear()
        yield cluster
