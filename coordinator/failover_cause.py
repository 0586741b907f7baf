"""Why the active site was replaced: the fact `cause` of a site failover's event. No I/O."""

from enum import StrEnum

from coordinator.records import NO_RESPONSE, Reach, View


class FailoverCause(StrEnum):
    """The cause of a site failover. The values are public: `kessai status --json` prints them."""

    UNREACHABLE = "unreachable"
    HUNG = "hung"
    SLOW_STORAGE = "slow-storage"
    NO_ACQUIRER_LINK = "no-acquirer-link"
    NOT_SERVING = "not-serving"
    OPERATOR = "operator"
    FORCED = "forced"


def classify_outage(view: View) -> FailoverCause:
    """Summarise what a coordinator's probes have found in the active site."""
    nodes = [node for node in view.nodes if node.site == view.active_site]
    reasons = {node.reason for node in nodes if node.reach is not Reach.SILENT}
    # A coordinator that sees the site serve was outvoted by those that cannot reach it.
    if not reasons or any(node.reach is Reach.SERVES for node in nodes):
        return FailoverCause.UNREACHABLE
    if reasons == {NO_RESPONSE}:
        return FailoverCause.HUNG
    if "SLOW_STORAGE" in reasons:
        return FailoverCause.SLOW_STORAGE
    if "NO_ACQUIRER_LINK" in reasons:
        return FailoverCause.NO_ACQUIRER_LINK
    return FailoverCause.NOT_SERVING
