"""Runs a cluster in Docker: one container per process, on a dedicated network.

A container's main process is tracked and signalled by its host pid, and the container is removed
when it exits. State is bind-mounted at the same paths as on the host.
"""

import hashlib
import itertools
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, ClassVar, Final

lazy from docker import DockerClient
lazy from docker.errors import APIError, NotFound
lazy from docker.types import EndpointConfig, IPAMConfig, IPAMPool

from deploy.clusters import ClusterError
from deploy.clusters.interface import SITE, TERMINALS, Cut, Impairment, Loss
from deploy.clusters.subprocesses import run_or_raise
from deploy.local.docker import engine
from deploy.local.docker.compose import ETCD, PYTHON, addresses, mounts, refuse_acquirers
from deploy.local.kinds import ABILITIES, Kind
from deploy.local.network.network import has_dropped, match_fraction, ruleset
from deploy.local.processes import ProcessCluster, coordinator_command, node_command
from deploy.local.program import Program, ProgramFailed
from deploy.local.tools import nft
from deploy.topology import Topology, readdressed
from node.ballast import LIMIT_VARIABLE

IMAGE: Final = "KESSAI_IMAGE"
"""The environment variable that names the cluster's image."""

OWNER: Final = "kessai.root"
"""The label on containers and networks that holds their cluster's state directory."""


class Container(Program):
    """A cluster process that runs in a Docker container."""

    def __init__(self, name: str, root: Path, cluster: DockerCluster) -> None:
        super().__init__(name, root)
        self._root = root
        self._cluster = cluster
        self._container: Any = None

    def start(self, command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> None:
        """Starts the container, and reapplies the current network faults to it."""
        super().start(command, folder, environment)
        self._cluster.restore_faults(self.name)

    def _run(self, command: Sequence[str], folder: Path, environment: Mapping[str, str]) -> int:
        """Runs `command` in a new container, and returns its pid."""
        cluster, client, name = self._cluster, self._cluster.client, self._cluster.network
        endpoint = EndpointConfig(client.api._version, ipv4_address=cluster.addresses[self.name])
        self.log.touch()  # Docker would create a missing mount source as a directory
        seen = mounts(self._root, self.name) | {self.log: "rw", self._root / "harm": "ro"}
        written = ["sh", "-c", 'exec "$@" >>"$0" 2>&1', str(self.log), *command]
        if self._container is not None:
            with suppress(NotFound):  # the address is released only on removal
                self._container.wait(condition="removed")
        try:
            self._container = container = client.containers.create(
                os.environ[IMAGE],
                written,
                name=f"{name}-{self.name}-{next(cluster.serial)}",
                hostname=self.name,
                environment={LIMIT_VARIABLE: environment.get(LIMIT_VARIABLE, "0")},
                user=f"{os.getuid()}:{os.getgid()}",
                labels={OWNER: str(self._root)},
                network=name,
                networking_config={name: endpoint},
                volumes={
                    str(path): {"bind": str(path), "mode": mode} for path, mode in seen.items()
                },
                auto_remove=True,
                use_config_proxy=False,  # etcd's peers would use ~/.docker/config.json's proxy
            )
            container.start()
            container.reload()
        except APIError as problem:
            raise ProgramFailed(f"{self.name} cannot be started: {problem}") from problem
        pid: int = container.attrs["State"]["Pid"]
        return pid


class DockerCluster(ProcessCluster):
    """A cluster of Docker containers, run from the image that `KESSAI_IMAGE` names.

    Its network is removed when the `with` block exits.
    """

    ABLE: ClassVar = ABILITIES[Kind.DOCKER]

    def __init__(self, topology: Topology, root: Path, **options: Any) -> None:
        refuse_acquirers(topology)
        self.client = engine.connect()
        engine.check_local(self.client)
        self.serial = itertools.count(1)
        self.network = f"kessai-{hashlib.sha256(str(root.resolve()).encode()).hexdigest()[:8]}"
        self._impairments: Collection[Impairment] = ()
        remove(self.client, root.resolve())
        subnet = self._make_network(root.resolve())
        self.addresses = {TERMINALS: f"{subnet}.1", **addresses(topology, subnet)}
        hosts = {name: (address,) for name, address in self.addresses.items()}
        super().__init__(
            readdressed(topology, hosts),
            root,
            command=partial(node_command, python=PYTHON),
            watcher=partial(coordinator_command, python=PYTHON),
            **options,
        )

    def take_away(self) -> None:
        """Removes the network faults, the containers and their network."""
        self.set_network(())
        remove(self.client, self.root)
        self.client.close()

    def set_network(self, wrong: Collection[Impairment]) -> None:
        """Installs nftables drop rules on the receiving hosts."""
        for each in wrong:
            if each.needs not in self.abilities:
                self._lacks(each.needs)
        before, self._impairments = self._impairments, tuple(wrong)
        for name in {name for each in (*wrong, *before) for name in self._receiving_hosts(each)}:
            self._apply_drop_rules(name)

    def restore_faults(self, name: str) -> None:
        """Reapply the injected network faults to a restarted container. Needs root if any apply."""
        if any(self._drop_rules_of(name, self._impairments)):
            self._apply_drop_rules(name)

    def _apply_drop_rules(self, name: str) -> None:
        """Installs a host's current drop rules. A stopped host gets them when it starts."""
        where = self._enter(name)
        if where is None:
            return
        command = [*where, *nft.command(nft.find()), "-f", "-"]
        rules = ruleset(self._drop_rules_of(name, self._impairments))
        run_or_raise(command, f"the network of {name} cannot be changed", input=rules)

    def impairment_hit(self, impairment: Impairment) -> bool:
        """Whether an injected network fault has dropped a packet in any container."""
        return any(
            has_dropped(
                where,
                self._drop_rules_of(name, self._impairments),
                [*self._drop_rules_of(name, [impairment])],
            )
            for name in self._receiving_hosts(impairment)
            if (where := self._enter(name)) is not None
        )

    def _enter(self, host: str) -> list[str] | None:
        """Returns the `nsenter` prefix to run a command in a container's network namespace.

        None if the container is stopped; empty for the terminals, which run on this host.
        """
        if host == TERMINALS:
            return []
        pid = self.pid(host)
        return None if pid is None else ["nsenter", f"--net=/proc/{pid}/ns/net", "--"]

    def _drop_rules_of(self, host: str, impairments: Collection[Impairment]) -> Iterator[str]:
        """Yields the nftables rules with which a container emulates partitions and packet loss."""
        for each in impairments:
            if isinstance(each, Cut | Loss) and host in self._receiving_hosts(each):
                sources = ", ".join(self.addresses[name] for name in self._hosts(each.src))
                share = match_fraction(each.share) + " " if isinstance(each, Loss) else ""
                yield f"ip saddr {{ {sources} }} {share}drop"

    def _receiving_hosts(self, wrong: Impairment) -> tuple[str, ...]:
        """Returns the containers that must drop incoming packets to simulate a network fault."""
        return self._hosts(wrong.dst) if isinstance(wrong, Cut | Loss) else ()

    def _hosts(self, name: str) -> tuple[str, ...]:
        """Resolves a process name, or a selector such as "site:a", to container names."""
        if name.startswith(SITE):
            return self.topology.at(name.removeprefix(SITE))
        if name not in self.addresses:
            raise ClusterError(f"no {name!r} here; expected one of {', '.join(self.addresses)}")
        return (name,)

    def _program_of(self, name: str) -> Program:
        """Creates the handle of the named process, which runs in a container."""
        return Container(name, self.root, self)

    @cached_property
    def _etcd_binary(self) -> Path:
        """The path of etcd inside the image."""
        return ETCD

    def _addresses(self, running: Collection[str]) -> Iterator[tuple[str, str]]:
        """Yields nothing: containers bind no host ports, so none need a conflict check."""
        yield from ()  # ports cannot conflict on a dedicated network

    def _make_network(self, root: Path) -> str:
        """Creates the Docker network on a free /24, and returns its first three octets."""
        for third in range(128, 256):
            subnet = f"198.18.{third}"
            pool = IPAMPool(subnet=f"{subnet}.0/24", gateway=f"{subnet}.1")
            try:
                self.client.networks.create(
                    self.network,
                    driver="bridge",
                    ipam=IPAMConfig(pool_configs=[pool]),
                    labels={OWNER: str(root)},
                )
            except APIError as problem:
                if "overlaps" not in str(problem):
                    raise ClusterError(f"cannot create a Docker network: {problem}") from problem
            else:
                return subnet
        raise ClusterError("198.18.128.0 to 198.18.255.0 are all in use by Docker's networks")


def remove(client: DockerClient, root: Path) -> None:
    """Removes a local cluster's Docker containers and networks."""
    filters = {"label": f"{OWNER}={root}"}
    for container in client.containers.list(all=True, filters=filters, sparse=True):
        with suppress(APIError):  # auto-removal is already in progress
            container.remove(force=True)
    for network in client.networks.list(filters=filters):
        network.remove()
