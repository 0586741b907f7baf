"""A cluster's sites, nodes, etcd members and timings, read from TOML (docs/topology.md)."""

from deploy.topology.hosts import Host, HostService
from deploy.topology.loader import (
    DEFAULT,
    FOLDER,
    TopologyError,
    check,
    decode,
    find,
    fit_defaults,
    inherit_defaults,
    load,
)
from deploy.topology.model import (
    PLAIN,
    REPLICATION_ABOVE,
    Coordinator,
    Endpoint,
    EtcdMember,
    Node,
    Operators,
    Site,
    Topology,
    listen_host,
    readdressed,
    with_certificates,
)
from deploy.topology.values import Name

__all__ = [
    "DEFAULT",
    "FOLDER",
    "PLAIN",
    "REPLICATION_ABOVE",
    "Coordinator",
    "Endpoint",
    "EtcdMember",
    "Host",
    "HostService",
    "Name",
    "Node",
    "Operators",
    "Site",
    "Topology",
    "TopologyError",
    "check",
    "decode",
    "find",
    "fit_defaults",
    "inherit_defaults",
    "listen_host",
    "load",
    "readdressed",
    "with_certificates",
]
