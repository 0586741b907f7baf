"""A cluster's sites, nodes, etcd members and timings, read from TOML (docs/topology.md)."""

from deploy.topology.acquirers import Acquirer, Simulation, standard_acquirers
from deploy.topology.endpoint import Endpoint
from deploy.topology.firewall import Firewall
from deploy.topology.hosts import Host, HostService
from deploy.topology.loader import (
    DEFAULT,
    FOLDER,
    WITH_ACQUIRERS,
    TopologyError,
    check,
    decode,
    find,
    fit_defaults,
    inherit_defaults,
    load,
    with_test_acquirers,
)
from deploy.topology.model import (
    PLAIN,
    Coordinator,
    EtcdMember,
    Node,
    Operators,
    Retention,
    Site,
    Topology,
    listen_host,
    readdressed,
    with_certificates,
)

__all__ = [
    "DEFAULT",
    "FOLDER",
    "PLAIN",
    "WITH_ACQUIRERS",
    "Acquirer",
    "Coordinator",
    "Endpoint",
    "EtcdMember",
    "Firewall",
    "Host",
    "HostService",
    "Node",
    "Operators",
    "Retention",
    "Simulation",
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
    "standard_acquirers",
    "with_certificates",
    "with_test_acquirers",
]
