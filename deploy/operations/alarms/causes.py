"""Groups alarms under their causes, by their types and by the processes that they concern."""

from enum import Enum, auto
from typing import Final, NamedTuple

from deploy.clusters.cluster_status import ClusterStatus
from deploy.operations.alarms.cluster import LAST_SITE_RUNBOOK, alarms
from deploy.operations.alarms.types import Alarm
from deploy.operations.failovers import unrecovered_failover
from deploy.operations.outlook.rules import Outlook, Recovery, diagnose


class Scope(Enum):
    """Which processes a consequence must concern, for a cause to explain it."""

    WITHIN = auto()  # only those of the cause
    OVERLAPPING = auto()  # at least one of them
    SLOW_LINKS = auto()  # only those of the cause that report their links as slow
    LOST_SITE = auto()  # only those in sites of which no node responds
    WHILE_SERVING = auto()  # any, as long as a leader serves
    ENOUGH_NODES = auto()  # any, if the active site has the nodes and the etcd to serve
    ANYWHERE = auto()


class Rule(NamedTuple):
    """Alarm codes, each of which explains each of the `consequences` within the `scope`."""

    causes: tuple[str, ...]
    consequences: tuple[str, ...]
    scope: Scope


_LINK: Final = ("link-down", "link-one-way", "link-lossy", "link-slow")
_HALTED: Final = ("node-halted", "disk-full", "disk-full-outage")
_STANDBY_BEHIND: Final = ("standby-out-of-sync", "standby-stalled")
_NOT_KEEPING_UP: Final = ("replica-unstable", "falling-behind", "snapshot-repeated")
_NODE_BEHIND: Final = (*_NOT_KEEPING_UP, "not-in-sync")
_NO_ELECTION: Final = ("disk-full-outage", "ledger-missing", "configuration-missing", "etcd-full")
_OUTAGE: Final = ("unavailable", "database-unavailable")
_SITE_LOST: Final = (*_OUTAGE, "standby-down", *_STANDBY_BEHIND, "database-degraded")
_VOTER_SILENT: Final = ("etcd-member-down", "etcd-member-cut-off", "coordinator-down")
_SILENT: Final = ("node-unreachable", "database-server-down", *_VOTER_SILENT)
_NODE_ABSENT: Final = ("node-unreachable", "replica-discarded", "not-in-sync", *_HALTED)

RULES: Final = (
    Rule((*_NO_ELECTION, "failover-proposed"), ("unavailable",), Scope.ANYWHERE),
    Rule(("link-down", "link-one-way", "link-lossy"), ("unavailable",), Scope.ENOUGH_NODES),
    Rule(("acquirer-down", "slow-site"), ("failover-proposed",), Scope.WHILE_SERVING),
    Rule(_SITE_LOST, _SILENT, Scope.LOST_SITE),
    Rule(("standby-down", "disk-full", "slow-site", *_LINK), _STANDBY_BEHIND, Scope.WITHIN),
    Rule(_HALTED, ("slow-node",), Scope.WITHIN),
    Rule(("link-lossy",), ("slow-node",), Scope.SLOW_LINKS),
    Rule(("slow-site",), ("slow-node", "link-slow"), Scope.WITHIN),
    Rule(("slow-site", "slow-node"), ("overloaded", *_NODE_BEHIND), Scope.WITHIN),
    Rule((*_HALTED, *_LINK), ("cut-off-from-etcd", *_NODE_BEHIND), Scope.WITHIN),
    Rule(("disk-full", "disk-full-outage", "disk-low"), ("ballast-missing",), Scope.WITHIN),
    Rule(("disk-low",), ("rebuild-space-low",), Scope.WITHIN),
    Rule(("cut-off-from-etcd",), ("etcd-member-cut-off", "coordinator-down"), Scope.WITHIN),
    Rule(_LINK, ("etcd-member-cut-off",), Scope.ANYWHERE),
    Rule(("node-unreachable",), _NOT_KEEPING_UP, Scope.WITHIN),
    Rule((*_NOT_KEEPING_UP, *_STANDBY_BEHIND), ("not-in-sync",), Scope.WITHIN),
    Rule(_NODE_ABSENT, ("no-redundancy",), Scope.OVERLAPPING),
    Rule(("standby-out-of-sync",), ("no-redundancy",), Scope.ANYWHERE),
    Rule(_VOTER_SILENT, ("no-automatic-failover",), Scope.OVERLAPPING),
    Rule(("database-server-down",), ("node-unreachable",), Scope.WITHIN),  # they share a host
    Rule(("acquirer-down",), ("acquirer-unreachable", "acquirer-late"), Scope.WITHIN),
    Rule(("acquirer-down", "acquirer-late"), ("acquirer-backlog",), Scope.WITHIN),
)
"""The first rule that explains an alarm applies. The rules have no cycle."""


class AlarmGroup(NamedTuple):
    """An alarm that no other explains, those that follow from it, and the runbook for them all."""

    cause: Alarm
    consequences: list[Alarm]
    runbook: str

    @property
    def is_critical(self) -> bool:
        """Whether any of the alarms is critical."""
        return any(each.type.severity == "critical" for each in (self.cause, *self.consequences))


def group_alarms(cluster: ClusterStatus) -> list[AlarmGroup]:
    """Put every active alarm in one group. Critical groups come first, and advisory ones last."""
    raised = alarms(cluster)
    roots = {alarm: _find_root(cluster, alarm, raised) for alarm in raised}
    groups = {
        alarm: AlarmGroup(alarm, [], _choose_runbook(cluster, alarm))
        for alarm, root in roots.items()
        if alarm == root
    }
    for alarm, root in roots.items():
        if alarm != root:
            groups[root].consequences.append(alarm)
    return sorted(groups.values(), key=_rank)


def explain_outage(cluster: ClusterStatus) -> Outlook | None:
    """Diagnose an outage, unless an alarm such as `ledger-missing` has a better remedy.

    A lossless failover is quicker than any of those remedies, and none of them helps a last site.
    """
    outlook = diagnose(cluster)
    if outlook is None or outlook.is_lossless_failover or outlook.recovery is Recovery.LAST_SITE:
        return outlook
    return None if any(alarm.kind in _NO_ELECTION for alarm in alarms(cluster)) else outlook


def _rank(group: AlarmGroup) -> tuple[bool, bool]:
    """Return a sort key that is lowest for the most urgent group."""
    is_advisory = all(each.type.advisory for each in (group.cause, *group.consequences))
    return not group.is_critical, is_advisory


def _find_root(cluster: ClusterStatus, alarm: Alarm, raised: list[Alarm]) -> Alarm:
    """Follow an alarm's causes to one that has none, and then to the first of its like."""
    for rule in RULES:
        if alarm.kind not in rule.consequences:
            continue
        for cause in raised:
            if cause.kind in rule.causes and _is_in_scope(cluster, rule.scope, cause, alarm):
                return _find_root(cluster, cause, raised)
    key = (alarm.kind, alarm.about, alarm.affects)
    return next(each for each in raised if (each.kind, each.about, each.affects) == key)


def _is_in_scope(cluster: ClusterStatus, scope: Scope, cause: Alarm, consequence: Alarm) -> bool:
    """Whether `consequence` concerns the processes that `scope` asks for."""
    affected = _processes(cluster, consequence.subjects)
    match scope:
        case Scope.WITHIN:
            return affected <= _processes(cluster, cause.subjects)
        case Scope.OVERLAPPING:
            return not affected.isdisjoint(_processes(cluster, cause.subjects))
        case Scope.SLOW_LINKS:
            nodes = cluster.statuses.items()
            slow = {name for name, each in nodes if each and each.slow_cause == "link"}
            return affected <= slow & _processes(cluster, cause.subjects)
        case Scope.LOST_SITE:
            silent = frozenset(name for name, each in cluster.statuses.items() if each is None)
            lost = frozenset(site.name for site in cluster.sites() if silent.issuperset(site.nodes))
            return affected <= _processes(cluster, lost)
        case Scope.WHILE_SERVING:
            return cluster.leader is not None
        case Scope.ENOUGH_NODES:
            outlook = diagnose(cluster)
            return outlook is not None and outlook.recovery in (
                Recovery.IN_PLACE,
                Recovery.CATCH_UP,
            )
        case Scope.ANYWHERE:
            return True


def _processes(cluster: ClusterStatus, names: frozenset[str]) -> set[str]:
    """Add to `names` all that is in a site which they name, directly or by all of its nodes."""
    topology = cluster.topology
    found = set(names)
    for site in cluster.sites():
        if site.name in names or names.issuperset(site.nodes):
            found.update((site.name, *site.nodes))
            found.update(each.name for each in topology.etcd if each.place == site.name)
            found.update(each.name for each in topology.coordinators if each.place == site.name)
    return found


def _choose_runbook(cluster: ClusterStatus, cause: Alarm) -> str:
    """Return the cause's runbook, or that of the failover in which the standby was lost."""
    if cause.kind in ("standby-down", "standby-out-of-sync"):
        if cluster.records and cluster.records.last_site:
            return LAST_SITE_RUNBOOK
        if unrecovered_failover(cluster):
            return "active-site-lost"
    return cause.runbook
