"""Finds the part of the network that explains the failed and lossy connections between nodes.

Only connections between nodes that respond are evidence, so a stopped node blames no link.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import combinations
from typing import Final, NamedTuple

from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.link_status import LinkStatus

LOSS_ALARM: Final = 0.01
"""The fraction of a connection's segments that must be lost."""

_MIN_LOST_SEGMENTS: Final = 3

_FAILED_STATES: Final = ("silent", "refused", "unreachable")

_HEALTHY_WEIGHT: Final = 2
"""How many faulty connections it takes to outweigh a healthy one through the same part."""


class NodePair(NamedTuple):
    """Two nodes in alphabetical order, and the number of a network path between them."""

    first: str
    second: str
    path: int


Measurements = Mapping[NodePair, Mapping[str, LinkStatus]]
"""Each pair's connections, by the node that opens them."""


@dataclass(frozen=True, slots=True)
class NetworkPart:
    """A link, switch or port, and the measured pairs whose traffic crosses it.

    `name` is an alarm's subject. A part that is not `physical` is only a set of connections.
    """

    name: str
    description: str
    pairs: frozenset[NodePair]
    physical: bool = True


@dataclass(frozen=True, slots=True)
class NetworkFault:
    """A faulty part, and the faulty pairs that it explains.

    `parts` has several entries if they carry the same connections, so that none can be ruled out.
    """

    parts: tuple[NetworkPart, ...]
    measurements: Measurements


def has_failed(link: LinkStatus) -> bool:
    """Whether a connection has carried no reply for several seconds."""
    return link.state in _FAILED_STATES


def is_lossy(link: LinkStatus) -> bool:
    """Whether a connection keeps losing packets, but has not failed altogether."""
    limit = max(_MIN_LOST_SEGMENTS, LOSS_ALARM * link.sent_segments)
    return link.lost_segments >= limit and not has_failed(link)


def measure_pairs(cluster: ClusterStatus) -> Measurements:
    """Return the connections between the nodes that report theirs.

    A rejected handshake says nothing about the network. A main address is left out if the peer also
    has one per switch, because its traffic may cross either.
    """
    nodes = {name: each for name, each in cluster.statuses.items() if each and each.links}
    found: defaultdict[NodePair, dict[str, LinkStatus]] = defaultdict(dict)
    for name, node in nodes.items():
        switched = {link.peer for link in node.links if link.path > 1}
        for link in node.links:
            is_evidence = link.state != "rejected" and (link.path or link.peer not in switched)
            if link.peer in nodes and is_evidence:
                first, second = sorted((name, link.peer))
                found[NodePair(first, second, link.path)][name] = link
    return found


def locate_faults(cluster: ClusterStatus) -> Iterator[NetworkFault]:
    """Yield the parts that explain all faulty pairs, starting with the one that explains most."""
    measured = measure_pairs(cluster)
    unexplained = {
        pair
        for pair, links in measured.items()
        if any(has_failed(link) or is_lossy(link) for link in links.values())
    }
    if not unexplained:
        return
    # An idle connection can lose a large share, and yet too few segments to count as lossy.
    healthy = {
        pair
        for pair in measured.keys() - unexplained
        if all(e.lost_segments <= LOSS_ALARM * e.sent_segments for e in measured[pair].values())
    }
    parts = [part for part in _list_parts(cluster, frozenset(measured)) if part.pairs]

    def fit(part: NetworkPart) -> tuple[int, int]:
        """Score how well a part explains the remaining faults. The smaller one wins a tie."""
        against = _HEALTHY_WEIGHT * len(part.pairs & healthy)
        return len(part.pairs & unexplained) - against, -len(part.pairs)

    while unexplained:  # each pair is a part too, so the best part explains at least one
        best = max(parts, key=fit)
        alike = tuple(part for part in parts if part.physical and part.pairs == best.pairs)
        explained = {pair: measured[pair] for pair in sorted(best.pairs & unexplained)}
        yield NetworkFault(alike or (best,), explained)
        unexplained -= best.pairs


def _list_parts(cluster: ClusterStatus, pairs: frozenset[NodePair]) -> Iterator[NetworkPart]:
    """Yield every part that could be at fault, first as a whole and then for each path."""
    sites = {site.name: {node.name for node in site.nodes} for site in cluster.topology.sites}
    paths = sorted({pair.path for pair in pairs})

    def between(some: set[str], others: set[str]) -> frozenset[NodePair]:
        """Return the pairs that have one node in each group."""
        return frozenset(
            pair
            for pair in pairs
            if (pair.first in some and pair.second in others)
            or (pair.second in some and pair.first in others)
        )

    def split(whole: NetworkPart, per_path: str) -> Iterator[NetworkPart]:
        """Yield a part, and its share of each path. `{}` in `per_path` stands for the path."""
        yield whole
        if len({pair.path for pair in whole.pairs}) > 1:
            for path in paths:
                label = f"switch {path}" if path else "the main route"
                yield NetworkPart(
                    f"{whole.name}/switch-{path}" if path else f"{whole.name}/main",
                    per_path.replace("{}", label),
                    frozenset(pair for pair in whole.pairs if pair.path == path),
                    whole.physical,
                )

    everyone = set(cluster.statuses)
    for one, other in combinations(sites, 2):
        text = f"the link between sites {one} and {other}"
        whole = NetworkPart(f"{one}-{other}", text, between(sites[one], sites[other]))
        yield from split(whole, f"{text} over {{}}")
    for site, nodes in sites.items():
        if between(nodes, nodes):
            whole = NetworkPart(site, f"the network of site {site}", between(nodes, everyone))
            yield from split(whole, f"{{}} of site {site}")
    for node in cluster.statuses:
        whole = NetworkPart(node, f"the network connection of {node}", between({node}, everyone))
        yield from split(whole, f"the port of {node} at {{}}")
    for one, other in combinations(cluster.statuses, 2):
        text = f"the route between {one} and {other}"
        whole = NetworkPart(f"{one}-{other}", text, between({one}, {other}), physical=False)
        yield from split(whole, f"{text} over {{}}")
    for node in cluster.statuses:
        for site, nodes in sites.items():
            text = f"the route between {node} and site {site}"
            yield NetworkPart(f"{node}-{site}", text, between({node}, nodes), physical=False)
