"""Combines the nodes' views of their acquirer links into one row per acquirer."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import AcquirerStatus, NodeStatus
from node.ledger.commands import ACQUIRER_FORMAT

UP: Final = "up"
UNCONFIGURED: Final = "unconfigured"
_STATES: Final = (UP, "not-responding", "down", UNCONFIGURED)  # from best to worst


@dataclass(frozen=True, slots=True)
class AcquirerSummary:
    """One acquirer as the whole cluster sees it.

    `state` is the worst on a serving node or, while none serves, on any node. `nodes_up` and
    `nodes_down` name the reachable nodes by the state of their own link.
    """

    name: str
    address: str
    state: str
    detail: str
    nodes_up: tuple[str, ...]
    nodes_down: tuple[str, ...]
    in_flight: int
    queued: int
    oldest_queued_ms: int
    held: int = 0


def links_by_acquirer(cluster: ClusterStatus) -> dict[str, dict[str, AcquirerStatus]]:
    """Return the reachable nodes' links, by acquirer and then by node."""
    links: dict[str, dict[str, AcquirerStatus]] = {}
    for name, node in cluster.statuses.items():
        if node:
            for link in node.acquirers:
                links.setdefault(link.name, {})[name] = link
    return links


def summarise_acquirers(cluster: ClusterStatus) -> list[AcquirerSummary]:
    """Return a summary of each acquirer that some node reports."""
    serving, summaries = {each.node for each in cluster.serving}, []
    for name, links in links_by_acquirer(cluster).items():
        in_use = [link for node, link in links.items() if node in serving] or list(links.values())
        worst = max(in_use, key=_rank_state)
        summaries.append(
            AcquirerSummary(
                name,
                worst.address,
                worst.state,
                worst.detail,
                nodes_up=tuple(node for node, link in links.items() if link.state == UP),
                nodes_down=tuple(node for node, link in links.items() if link.state != UP),
                in_flight=sum(link.in_flight for link in links.values()),
                # With PostgreSQL, every node reports the whole backlog.
                queued=max(link.queued for link in in_use),
                oldest_queued_ms=max(link.oldest_queued_ms for link in in_use),
                held=max(link.held for link in in_use),
            )
        )
    return summaries


def find_stopped_services(
    node: NodeStatus, without_acquirer: Collection[str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the services that failed links stop on a node for all brands, and for some brands."""
    failed: set[str] = set()
    working: set[str] = set()
    for link in node.acquirers:
        is_failed = link.failed or 0 < node.log_format < ACQUIRER_FORMAT
        (failed if is_failed else working).update(link.routes)
    affected = {route.partition("/")[0] for route in failed}
    # For these services, the ledger still decides the brands that no route names.
    left_to_ledger = set(without_acquirer) - failed
    stopped = affected - left_to_ledger - {route.partition("/")[0] for route in working}
    return tuple(sorted(stopped)), tuple(sorted(affected - stopped))


def _rank_state(link: AcquirerStatus) -> int:
    """Return a higher number for a worse state. One of a later release counts as the worst."""
    return _STATES.index(link.state) if link.state in _STATES else len(_STATES)
