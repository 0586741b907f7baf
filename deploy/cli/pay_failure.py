"""Finds out why a payment command's request was refused or got no result."""

from contextlib import suppress
from typing import Final

import msgspec

from coordinator.tls.names import CertificateError
from deploy.clusters import ClusterError
from deploy.topology import Topology
from kessai_client.outcomes import Outcome
from kessai_client.records import SETTLED, Result
lazy from deploy.clusters.cluster_status import poll_nodes

_STATUS_TIMEOUT_S: Final = 2.0


class FailureCause(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's ISO 8583 code and reason, a timeout's last error, and why nodes do not serve."""

    response_code: str = ""
    reason: str = ""
    last_error: str = ""
    not_serving: dict[str, str] = {}


def find_cause(topology: Topology, outcome: Outcome) -> FailureCause:
    """Explain a refused or unknown outcome. Any other has an empty cause."""
    call = outcome.call
    if outcome.result is Result.REFUSED:
        if call and call.attempt.result is Result.REFUSED:
            return FailureCause(call.attempt.response_code, call.attempt.reason)
        return FailureCause(reason=outcome.rejection().reason)
    if outcome.result is not Result.UNKNOWN:
        return FailureCause()
    if call is None or call.attempt.result in SETTLED:  # the doubt arose after the response
        return FailureCause(last_error=outcome.doubt)
    if (rejection := call.last_rejection) is None:
        return FailureCause(last_error=call.last_error)
    not_serving = _ask_why_not_serving(topology) if rejection.reason == "STORAGE_DOWN" else {}
    return FailureCause(rejection.response_code, rejection.reason, rejection.detail, not_serving)


def _ask_why_not_serving(topology: Topology) -> dict[str, str]:
    """Return each stopped node's reason, or nothing without an operator's certificate.

    Nodes do not tell terminals, because a database's error names hosts and roles.
    """
    with suppress(CertificateError, ClusterError, OSError):
        statuses = poll_nodes(topology.control_endpoints, _STATUS_TIMEOUT_S)
        return {name: s.reason for name, s in statuses.items() if s and s.reason and not s.serving}
    return {}
