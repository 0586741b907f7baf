"""Builds a client's node directory from a topology."""

from coordinator.runtime.settings import path_addresses
from coordinator.tls.names import Role
from deploy.topology import Topology
from kessai_client.endpoints import Directory


def directory(topology: Topology) -> Directory:
    """Build a payment client's list of node addresses and sites, with its TLS certificate.

    The nodes are in topology order, and the certificate is the default gateway's.
    """
    return Directory(
        endpoints=tuple(node.terminals for node in topology.nodes),
        sites={node.terminals: site.name for site in topology.sites for node in site.nodes},
        paths={
            node.terminals: path_addresses(node.terminals, node.paths)[1:]
            for node in topology.nodes
            if node.paths
        },
        tls=topology.certificate(Role.GATEWAY),
    )
