"""What a drill's scripted operator decides to do about an outage."""

import enum
from collections.abc import Sequence

from coordinator.monitor.settings import Mode
from deploy.clusters.interface import NETWORK
from deploy.topology import Topology
from loadtest.drills.faults import Fault


class OperatorPolicy(enum.StrEnum):
    """What the operator does when payments have stopped.

    `RUNBOOK` fails over only where failover is manual. `FAIL_OVER` does so on any topology whose
    standby can serve alone, and powers off an active site that cannot be fenced. Neither forces a
    failover away from a site that still serves.
    """

    RUNBOOK = "runbook"
    FAIL_OVER = "fail-over"
    WAIT = "wait"


class RecoveryPath(enum.StrEnum):
    """How service can be restored after an outage. The values are log messages."""

    ONE_SITE = "there is no standby site, so waiting for the repair"
    AUTOMATIC = "failover is automatic, so no operator action is taken"
    REPAIR = "the standby does not cover network failures, so waiting for the repair"
    DATABASE = "waiting for the database to fail over"
    MANUAL = "a manual failover is required"
    WAIT = "the operator chooses to wait for the repair"


def recovery_path(
    topology: Topology, done: Sequence[Fault], policy: OperatorPolicy = OperatorPolicy.RUNBOOK
) -> RecoveryPath:
    """Return which kind of recovery to expect: automatic, manual failover, or only by repair.

    PostgreSQL and single-site clusters each have a kind of their own.
    """
    if topology.postgres:
        return RecoveryPath.DATABASE
    if len(topology.sites) < 2:
        return RecoveryPath.ONE_SITE
    if policy is OperatorPolicy.WAIT:
        return RecoveryPath.WAIT
    is_automatic = topology.coordinators and topology.switching.mode is Mode.AUTOMATIC
    if is_automatic and policy is OperatorPolicy.RUNBOOK:
        return RecoveryPath.AUTOMATIC
    of_network = bool(done) and all(fault.needs & NETWORK for fault in done)
    if of_network and not topology.operators.network_failures:
        return RecoveryPath.REPAIR
    return RecoveryPath.MANUAL
