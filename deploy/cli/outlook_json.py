"""The keys `outage` and `next_failures` of `kessai status --json`."""

from __future__ import annotations

from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations.alarms.causes import explain_outage
from deploy.operations.alarms.types import runbook_path
from deploy.operations.outlook.rules import Outlook, possible_failures, predict
from deploy.operations.outlook.situation import LINK, observe
from deploy.operations.outlook.text import describe_cause, describe_remedy


def outage_document(cluster: ClusterStatus) -> dict[str, object] | None:
    """Say why payments are down and what restores them; None if there is nothing to say."""
    if (outlook := explain_outage(cluster)) is None:
        return None
    return {
        **_describe(outlook),
        "repairs": ["link" if part == LINK else part for part in outlook.repairs],
        "why": describe_cause(outlook).en,
        "remedy": describe_remedy(outlook).en,
        "runbook": runbook_path(outlook.runbook),
    }


def next_failures_document(cluster: ClusterStatus) -> list[dict[str, object]]:
    """Predict each failure that a serving cluster could have next."""
    if cluster.leader is None or (situation := observe(cluster)) is None:
        return []
    return [
        {"kind": failure.kind, "name": failure.name, **_describe(predict(situation, failure))}
        for failure in possible_failures(situation)
    ]


def _describe(outlook: Outlook) -> dict[str, object]:
    """Return the keys that a prediction and a diagnosis have in common."""
    return {
        "recovery": outlook.recovery,
        "obstacles": outlook.obstacles,
        "wait_ms": outlook.wait_ms,
        "command": outlook.command or None,
    }
