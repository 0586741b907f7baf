"""The `[firewall]` table of a topology, and its nftables rules (docs/overload.md#new-connections).

A node paces its handshakes by itself. This optional limit adds a fixed rate, in the kernel.
"""

import ipaddress
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from coordinator.runtime.addresses import LOOPBACK_NETWORKS
from deploy.topology.values import IpNetwork

BURST_S: Final = 0.1
"""The connections of this much time may arrive together."""


class Firewall(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How many new connections each node's payment port admits, apart from those of `exempt`."""

    new_connections_per_s: Annotated[int, msgspec.Meta(ge=1, le=100_000)]
    """The rate that a node admits. A tenth of it may arrive at once, and the excess is refused."""
    exempt: tuple[IpNetwork, ...] = ()
    """IP addresses and CIDR ranges that are never refused, such as those of gateways. Exempting a
    load balancer exempts every terminal behind it. The IP addresses in the topology are always
    exempt. List the cluster's hosts here if the topology has only their names."""

    def ruleset(self, node: str, port: int, cluster_addresses: Iterable[str]) -> str:
        """Return an `nft -f` script that installs or replaces the limit of one node.

        The cluster's own addresses are exempt, because a coordinator takes a refused probe for a
        dead node. The excess is refused rather than dropped: TCP would repeat a dropped SYN only
        after seconds, and in waves that leave the node idle in between.
        """
        networks = [
            ipaddress.ip_network(each)
            for each in (*LOOPBACK_NETWORKS, *cluster_addresses, *self.exempt)
        ]
        ipv4 = ipaddress.collapse_addresses(
            each for each in networks if isinstance(each, ipaddress.IPv4Network)
        )
        ipv6 = ipaddress.collapse_addresses(
            each for each in networks if isinstance(each, ipaddress.IPv6Network)
        )
        rate = self.new_connections_per_s
        burst = max(1, round(rate * BURST_S))
        # kessai-node@.service removes the table by this name.
        table = f"inet kessai_connections_{node}"
        return f"""\
table {table}
delete table {table}
table {table} {{
    chain input {{
        type filter hook input priority 10
        tcp dport {port} tcp flags & (syn | ack) == syn goto new_connection
    }}
    chain new_connection {{
        ip saddr {{ {", ".join(map(str, ipv4))} }} accept
        ip6 saddr {{ {", ".join(map(str, ipv6))} }} accept
        limit rate {rate}/second burst {burst} packets counter accept
        meta l4proto tcp counter reject with tcp reset
    }}
}}
"""
