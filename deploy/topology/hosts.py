"""The `[[hosts]]` tables of a topology: the machines on which the cluster is installed."""

from __future__ import annotations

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
    """A long-running `kessai` command that systemd supervises, such as the exporter.

    `command` holds the arguments after `kessai`. It runs in a read-only directory that contains
    `topology.toml`, the listed client `certificates` and copies of `files`.
    """

    name: Name
    command: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    certificates: tuple[ClientCertificate, ...] = ()
    files: tuple[str, ...] = ()


class Host(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A machine, and the nodes, etcd members and coordinators (`programs`) that it runs."""

    name: Name
    ssh: SshDestination = ""
    programs: tuple[Name, ...] = ()
    services: tuple[HostService, ...] = ()

    def __post_init__(self) -> None:
        """Default the SSH destination to the host's name."""
        if not self.ssh:
            msgspec.structs.force_setattr(self, "ssh", self.name)

    @property
    def processes(self) -> tuple[str, ...]:
        """The names of the programs and services that run on this host."""
        return (*self.programs, *(service.name for service in self.services))
