"""What all commands around a cluster share: which cluster, and how trouble is told."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from coordinator.addresses import split_address
from coordinator.bootstrap import InitialiseError
from coordinator.configuration import SwitchRefused
from coordinator.keyvalue import RegistryError
from coordinator.tls import CertificateError
from deploy.clusters import ClusterError
from deploy.clusters.node_client import Control, leader_of
from deploy.local import started
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.topology import DEFAULT, Topology, TopologyError, find, with_certificates

CLUSTERS = started.CLUSTERS
_KNOCK_S: Final = 1.0


class TopologyFile(click.ParamType[Topology]):
    """A path, the name of one of deploy/topologies without its `.toml`, or that of a cluster."""

    name = "file or name"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> Topology:
        """The checked topology."""
        try:
            return find(str(value))
        except TopologyError as problem:
            try:
                return Folder(CLUSTERS / Path(str(value)).name).topology()
            except ClusterError:
                self.fail(str(problem), param, ctx)


class NotUp(click.ClickException):
    """There is nothing that a command could ask. Its exit status is no answer of a cluster's."""

    exit_code = 2


def _option(
    unnamed: Callable[[], Topology | None], words: str, *, running: bool = False
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """`--topology`; where it is not given, what `unnamed` finds is taken. `running`: it is for a
    command that has nobody to ask if that cluster is down, or never was up."""

    def callback(
        ctx: click.Context, param: click.Parameter, given: Topology | None
    ) -> Topology | None:
        if given is None and not ctx.resilient_parsing:
            with told():
                given = unnamed()
        elif given is not None and running and started.is_down(CLUSTERS / given.cluster, given):
            raise NotUp(f"{given.cluster} is not up: `kessai up` with the same option starts it")
        return with_certificates(given, CLUSTERS / given.cluster) if given else None

    return click.option(
        "--topology",
        "-t",
        type=TopologyFile(),
        callback=callback,
        help=f"A file, a name in deploy/topologies, or a cluster's name; else {words}.",
    )


def _needed() -> Topology:
    found = started.the_one(CLUSTERS)
    if found is None:
        raise NotUp("no cluster is up: `kessai up` starts one")
    return found


topology_option = _option(_needed, "the cluster that is up", running=True)
topology_or_default = _option(
    lambda: started.the_one(CLUSTERS) or find(str(DEFAULT)),
    f"the cluster that is up, or {DEFAULT.stem}",
)
topology_or_none = _option(lambda: started.the_one(CLUSTERS), "the cluster that is up")


@contextmanager
def leaders_control(topology: Topology, to: str) -> Iterator[Control]:
    """The control port of who leads. Raises `ClusterError` if there is nobody that could `to`."""
    leader = leader_of(cluster_of(topology).statuses())
    if leader is None:
        raise ClusterError(f"there is no leader that could {to}: see `kessai status`")
    with Control(topology.control_endpoints[leader.node]) as control:
        yield control


def knock(topology: Topology) -> None:
    """Raises `NotUp` where nobody listens for terminals at any node's address."""
    for endpoint in topology.terminal_endpoints.values():
        with suppress(OSError):
            socket.create_connection(split_address(endpoint), timeout=_KNOCK_S).close()
            return
    raise NotUp(f"nobody answers for {topology.cluster}: `kessai up` starts it again")


@contextmanager
def told() -> Iterator[None]:
    """What can be expected to go wrong becomes one line and exit status 1."""
    try:
        yield
    except (
        CertificateError,
        ClusterError,
        InitialiseError,
        RegistryError,
        SwitchRefused,
    ) as problem:
        raise click.ClickException(str(problem)) from problem


def cluster_of(topology: Topology) -> ProcessCluster:
    """The cluster that `kessai up` starts for this topology."""
    return ProcessCluster(topology, CLUSTERS / topology.cluster, say=click.echo)
