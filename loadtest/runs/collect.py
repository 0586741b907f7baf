"""Collects evidence after the load: resolves unknown outcomes and exports the ledgers.

On a cluster that was started for the run, each in-sync replica also audits itself: it checks its
totals, and rebuilds its ledger from the log for comparison. If the log was pruned, it compares each
later record with its log entry instead.

A running cluster may have a large ledger, so only the run's own rows and log entries are read
(`run_export`), and nothing is audited. Other clients may keep paying, so the replicas can be
exported at different log indexes. Each export must be at or after `run_end_index`, the index from
which the run's own rows no longer change.
"""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from coordinator.tls.names import CertificateError
from deploy.acquirer.storage import BooksError
from deploy.clusters import ClusterError
from deploy.clusters.directory import directory
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, ControlError, NodeStatus, leader_of
from deploy.operations.audit import ClusterAudit
from deploy.operations.audit import audit as audit_cluster
from deploy.plurals import count_of
from deploy.topology import Endpoint, Topology
from kessai_client.call import CallContext, RecordedCall, describe_resolution
from kessai_client.retry import RetryPolicy
from kessai_client.transport import monotonic_ms
from loadtest.client import history_file
from loadtest.client.batch import run_calls
from loadtest.client.history import Line, Result, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.evidence import bundle
from loadtest.evidence.bundle import Replicas
from loadtest.evidence.events import EventLog, Stopped
from loadtest.evidence.ledger import Audit
from loadtest.evidence.scope import RunScope
from loadtest.runs.acquirer_evidence import await_empty_outboxes, find_ends_of_books, take_books
from loadtest.runs.aged_ledger import AgedLedger
from loadtest.runs.database_evidence import export_database, try_database
from loadtest.runs.exports import LineFilter, export_ledgers
from loadtest.runs.run_export import RunExport, try_reading
from loadtest.runs.run_rows import RunKeys
from loadtest.runs.watch import DrillFailed
from node.postgres.errors import DatabaseError
from node.replication.log import Entry

_GIVE_UP_MS: Final = 15_000.0
_FIRST_RETRIES: Final = 32
_AUDIT_ATTEMPTS: Final = 3  # a node on a busy machine may miss a status request
_STILL_S: Final = 15.0
_DATABASE_FAILOVER_S: Final = 60.0
_ATTACH_S: Final = 5.0
_ACCESS_ADVICE: Final = (
    "The check needs the operator's certificate, and the control port of every in-sync node; "
    "see `kessai status`"
)


@dataclass(frozen=True, slots=True)
class Start:
    """The log `index` after which a run's entries begin, with what else marks that moment.

    `chain_hash` is that entry's, if there is a log. `books` has the size of each test acquirer's.
    """

    index: int
    chain_hash: bytes = b""
    books: Mapping[str, int] = field(default_factory=dict)


def resolve(folder: Path, topology: Topology, seed: int) -> int:
    """Retry every request whose outcome is unknown, and return how many there were.

    The results go to a separate history, under their original request ids.
    """
    intents = history_file.scan(folder).unresolved()
    if not intents:
        return 0
    with Recorder(folder / "history-resolved.ndjson") as recorder:

        def record(line: Line) -> None:
            """Write a retried request's outcome to the history, marked as found after the load."""
            # The intent and its unknown result are already in the original history.
            if isinstance(line, ResultRecord) and line.result is not Result.UNKNOWN:
                detail = line.resolved or describe_resolution(line.result, line.reply)
                recorder.write(msgspec.structs.replace(line, resolved=f"after the load, {detail}"))

        call_context = CallContext(monotonic_ms, random.Random(f"resolve/{seed}").random, record)
        nodes = directory(topology)
        calls = [
            RecordedCall(
                intent.ask,
                intent.request,
                intended_ms=intent.intended_ms,
                selector=nodes.selector(),
                policy=RetryPolicy(),
                context=call_context,
            )
            for intent in intents
        ]
        first, others = calls[:_FIRST_RETRIES], calls[_FIRST_RETRIES:]
        run_calls(first, nodes, _GIVE_UP_MS)
        # A dead cluster would otherwise cost the time limit again for every few requests.
        if any(each.last and each.last.result is not Result.UNKNOWN for each in first):
            run_calls(others, nodes, _GIVE_UP_MS)
    return len(intents)


def attach(cluster: Cluster) -> Start:
    """Before the load, try every read that `gather` needs, and return where the run begins.

    A node that has just stopped gets the time to leave the in-sync set. Raises `ClusterError`.
    """
    refusal = f"no payment was sent, as the ledger of {cluster.topology.cluster} cannot be checked"
    began_ms = cluster.now_ms()
    while True:
        try:
            statuses = cluster.statuses()
        except CertificateError as problem:
            raise ClusterError(f"{refusal}: {problem}. {_ACCESS_ADVICE}") from problem
        try:
            return _find_start(cluster, statuses)
        except (BooksError, ClusterError, DatabaseError) as problem:
            within_s = _STILL_S if any(statuses.values()) else _ATTACH_S
            if cluster.now_ms() - began_ms >= 1000 * within_s:
                advice = f". {_ACCESS_ADVICE}" if isinstance(problem, ClusterError) else ""
                raise ClusterError(f"{refusal}: {problem}{advice}") from problem
        cluster.sleep(0.25)


def _find_start(cluster: Cluster, statuses: Mapping[str, NodeStatus | None]) -> Start:
    """Raise `BooksError`, `ClusterError` or `DatabaseError` unless all evidence can be read."""
    topology, endpoints = cluster.topology, cluster.topology.control_endpoints
    if (leader := leader_of(statuses)) is None:
        if not any(statuses.values()):
            with Control(next(iter(endpoints.values()))) as control:
                control.status()  # for its error, which tells a refusal from a closed port
        raise ClusterError("no leader responds on its control port")
    books = find_ends_of_books(cluster)
    if topology.postgres:
        try_database(topology, leader)
        return Start(leader.applied_index, books=books)
    for replica in leader.counted:
        name = replica.partition("/")[0]
        if name not in endpoints:
            raise ClusterError(f"the in-sync node {name} is not in the topology")
        try:
            with Control(endpoints[name]) as control:
                try_reading(control, has_log=True)
        except ControlError as problem:
            raise ClusterError(f"{name} is in sync, but cannot be read: {problem}") from problem
    with Control(endpoints[leader.node]) as control:
        last = control.read_log()[0]
    return Start(last.index, last.hash, books)


def gather(
    folder: Path,
    cluster: Cluster,
    log: EventLog,
    seed: int,
    start: Start | None = None,
    aged: AgedLedger | None = None,
) -> None:
    """After the load, retry the unanswered requests, and save the ledgers and books to `folder`.

    `start` is the result of `attach`, if used. `aged` is the ledger that was preloaded.
    """
    if retried := resolve(folder, cluster.topology, seed):
        log.note("retried after the load", f"{retried} requests with an unknown outcome")
    await_empty_outboxes(cluster, log, is_idle=start is None)
    try:
        take_ledgers(folder, cluster, log, start, aged)
    except DrillFailed as problem:
        log.add(Stopped(f"no ledgers: {problem}"))
    take_books(folder, cluster, log, None if start is None else start.books)


def take_ledgers(
    folder: Path,
    cluster: Cluster,
    log: EventLog,
    start: Start | None = None,
    aged: AgedLedger | None = None,
) -> None:
    """Save each reachable replica's ledger to `folder`, and audit the replicas that are in sync.

    Other replicas are exported as they are. With `start`, other traffic may continue, only the rows
    of the folder's histories are read, and nothing is audited. Raises `DrillFailed` if the in-sync
    replicas do not converge.
    """
    if cluster.topology.postgres:
        replicas = _export_database(folder, cluster, log, start)
    else:
        replicas = _export_replicas(folder, cluster, log, start, aged)
    encoded = msgspec.json.encode(replicas)
    (folder / bundle.REPLICAS).write_bytes(msgspec.json.format(encoded, indent=2))


def _plan_run_export(folder: Path, start: Start, end_index: int) -> tuple[LineFilter, RunExport]:
    """Return the filter that drops other clients' rows from an export, and how to read that."""
    history = history_file.scan(folder)
    first = Entry(start.index, 0, b"", start.chain_hash)
    scope = RunScope.of(history, first.index, end_index)
    return scope.filter, RunExport(RunKeys.of(history), first, end_index)


def _export_database(
    folder: Path, cluster: Cluster, log: EventLog, start: Start | None
) -> Replicas:
    """Export the ledger of the PostgreSQL engine, and audit it unless there is a `start`."""

    def find_serving_node() -> NodeStatus | None:
        """Poll the nodes once, and return the status of the first that is serving, or None."""
        return next((each for each in cluster.statuses().values() if each and each.serving), None)

    node = cluster.wait(find_serving_node, _DATABASE_FAILOVER_S, 0.25)
    if node is None:
        raise DrillFailed("no node can commit to the database")
    audits: tuple[Audit, ...] = ()
    if start is None:
        names = export_database(folder, cluster, node, iter, None)
        audits = _audit_for_evidence(cluster.topology.control_endpoints, log)
    else:
        select, run = _plan_run_export(folder, start, node.applied_index)
        names = export_database(folder, cluster, node, select, run)
    return Replicas(
        states=msgspec.to_builtins(cluster.statuses()),
        audits=audits,
        counted=tuple(f"{name}/" for name in names),  # a server has no disk id
    )


def _export_replicas(
    folder: Path, cluster: Cluster, log: EventLog, start: Start | None, aged: AgedLedger | None
) -> Replicas:
    """Export the ledgers of the embedded engine, and audit them unless there is a `start`."""
    statuses, leader, end_index = _await_convergence(cluster, idle=start is None)
    counted = frozenset(leader.counted)
    found = {name: each for name, each in statuses.items() if each is not None}
    endpoints = cluster.topology.control_endpoints
    # An audit needs a common index, which only in-sync replicas are sure to reach.
    in_sync = {name: endpoints[name] for name, each in found.items() if each.replica in counted}
    reachable = {name: endpoints[name] for name in found}
    audits: tuple[Audit, ...] = ()
    if aged:
        audits, errors = aged.take(folder, found, in_sync)
    elif start is None:
        errors = export_ledgers(folder, reachable)
        audits = _audit_for_evidence(in_sync, log)
    else:
        select, run = _plan_run_export(folder, start, end_index)
        errors = export_ledgers(folder, reachable, select, run.read)
    for name, error in errors.items():
        log.note(f"no ledger of {name}", error)
    replicas = Replicas(
        states=msgspec.to_builtins(statuses),
        audits=audits,
        counted=leader.counted,
        given_up=leader.given_up,
    )
    for name, each in statuses.items():
        if each is None:
            log.note(f"no ledger of {name}", "it is unreachable")
        elif each.replica not in counted:
            log.note(f"{name} is not in sync", _out_of_sync_reason(each, leader))
    return replicas


def _audit_for_evidence(endpoints: Mapping[str, Endpoint], log: EventLog) -> tuple[Audit, ...]:
    """Do `audit_all`, and return the audits as the evidence stores them."""
    audited = audit_all(endpoints, log).replicas
    return msgspec.convert(audited, tuple[Audit, ...], from_attributes=True)


def audit_all(endpoints: Mapping[str, Endpoint], log: EventLog) -> ClusterAudit:
    """Audit the replicas at `endpoints`, and log each one that gives no audit.

    The drill cannot pass if there is such a replica.
    """
    for _ in range(_AUDIT_ATTEMPTS):
        audited = audit_cluster(endpoints)
        if not audited.silent:
            break
    for name, why in audited.silent.items():
        log.add(Stopped(f"no audit of {name}: {why}"))
    return audited


def _out_of_sync_reason(status: NodeStatus, leader: NodeStatus) -> str:
    """Describe why a replica is not in sync: it was discarded, or is catching up."""
    if status.replica in leader.given_up:
        return "discarded by a forced failover"
    behind = count_of(leader.applied_index - status.applied_index, "entry", "entries")
    return f"catching up, {behind} behind" + (f"; {status.reason}" if status.reason else "")


def _await_convergence(
    cluster: Cluster, *, idle: bool
) -> tuple[Mapping[str, NodeStatus | None], NodeStatus, int]:
    """Wait until the in-sync replicas have applied the leader's log.

    Unless `idle`, the log may keep growing.
    Returns all statuses, the leader's, and the index that was reached.
    """
    end_of_epoch: dict[int, int] = {}
    until_ms = cluster.now_ms() + _STILL_S * 1000
    detail = "no node responds"
    while cluster.now_ms() < until_ms:
        statuses = cluster.statuses()
        leader = leader_of(statuses)
        found = {name: each for name, each in statuses.items() if each is not None}
        detail = ", ".join(f"{name} at {each.applied_index}" for name, each in found.items())
        if leader is not None:
            there = [each for each in found.values() if each.replica in leader.counted]
            first_seen = end_of_epoch.setdefault(leader.epoch, leader.last_index)
            end = leader.last_index if idle else first_seen
            reached = sum(
                each.applied_index == end if idle else each.applied_index >= end for each in there
            )
            if reached == len(leader.counted):
                return statuses, leader, end
            detail += f"; {len(there)} of {len(leader.counted)} in-sync replicas respond"
        else:
            detail += "; no leader"
        cluster.sleep(0.1)
    raise DrillFailed(f"the replicas did not converge on one index: {detail}")
