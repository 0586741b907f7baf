"""Opens clients for a topology's etcd."""

from typing import Final

from msgspec.structs import replace

from coordinator.etcd.admin import EtcdAdmin
from coordinator.etcd.client import EtcdClient
from coordinator.tls.names import Role
from deploy.topology import Topology

_ADMIN_TIMEOUT_S: Final = 5.0


def connect(topology: Topology, role: Role = Role.OPERATOR) -> EtcdClient:
    """Creates an etcd client on the running event loop. The caller closes it.

    Raises `CertificateError`.

    It uses the certificate of `role`, unless the etcd is external and has its own credentials.
    """
    return EtcdClient(
        topology.etcd_endpoints,
        topology.timings.etcd_deadline_ms,
        topology.credentials(role),
        topology.external_etcd,
    )


def extend_deadline(topology: Topology, at_least_ms: int) -> Topology:
    """Returns a copy of the topology whose etcd requests may take `at_least_ms` or longer.

    The nodes' etcd deadline is tuned for failover; an operator's command can wait longer.
    """
    deadline_ms = max(topology.timings.etcd_deadline_ms, at_least_ms)
    return replace(topology, timings=replace(topology.timings, etcd_deadline_ms=deadline_ms))


def admin(topology: Topology) -> EtcdAdmin:
    """Creates an etcd client with admin rights, only for members that Kessai itself runs."""
    endpoints = [member.client for member in topology.etcd]
    return EtcdAdmin(endpoints, topology.credentials(), _ADMIN_TIMEOUT_S)
