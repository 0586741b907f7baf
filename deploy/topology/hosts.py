"""The `[[hosts]]` tables of a topology: the machines on which the cluster is installed."""

from typing import Annotated

import msgspec

from deploy.topology.values import Name

SshDestination = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^([A-Za-z0-9_][A-Za-z0-9_.-]*@)?[A-Za-z0-9_:][A-Za-z0-9_.:-]*$",
        description='an SSH destination, such as "admin@tokyo-1"; set ports, keys and jump hosts '
        "in the OpenSSH configuration",
    ),
]
ClientCertificate = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[a-z]+(/[A-Za-z0-9][A-Za-z0-9_-]*){0,2}$",
        description='a client certificate as ROLE or ROLE/NAME, such as "watcher"',
    ),
]


class HostService(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A long-running `kessai` command that systemd supervises, in a read-only directory."""

    name: Name
    """Name of the service. It must differ from those of all other services and programs."""
    command: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    """The arguments after `kessai`, as a list. The working directory contains `topology.toml`."""
    certificates: tuple[ClientCertificate, ...] = ()
    """The client certificates that it receives, as `ROLE` or `ROLE/NAME`."""
    files: tuple[str, ...] = ()
    """Files or folders to copy into its working directory. A relative path starts at the topology
    file's folder."""


class Host(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A machine, and the nodes, etcd members and coordinators (`programs`) that it runs."""

    name: Name
    """Name of the host."""
    ssh: SshDestination = ""
    """`HOST` or `USER@HOST`. Ports, keys and jump hosts come from the OpenSSH configuration.
    Default: `name`."""
    programs: tuple[Name, ...] = ()
    """Its nodes, etcd members and coordinators. Each is on exactly one host."""
    services: tuple[HostService, ...] = ()

    def __post_init__(self) -> None:
        """Default the SSH destination to the host's name."""
        if not self.ssh:
            msgspec.structs.force_setattr(self, "ssh", self.name)

    @property
    def processes(self) -> tuple[str, ...]:
        """The names of the programs and services that run on this host."""
        return (*self.programs, *(service.name for service in self.services))
