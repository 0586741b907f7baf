"""Collects evidence after the load: resolves unknown outcomes and exports the ledgers."""

from __future__ import annotations

import random
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from deploy.clusters.directory import directory
from deploy.clusters.interface import Cluster
from deploy.clusters.node_client import Control, ControlError, NodeStatus, leader_of
from deploy.operations.audit import ClusterAudit
from deploy.operations.audit import audit as audit_cluster
from deploy.topology import Endpoint, Topology
from kessai_client.call import CallContext, RecordedCall, describe_resolution
from kessai_client.retry import RetryPolicy
from kessai_client.transport import monotonic_ms
from loadtest.client import history_file
from loadtest.client.batch import run_calls
from loadtest.client.history import Line, Result, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.drills.watch import DrillFailed
from loadtest.evidence import bundle
from loadtest.evidence.bundle import Replicas
from loadtest.evidence.events import EventLog, Stopped
from loadtest.evidence.ledger import Audit

_GIVE_UP_MS: Final = 15_000.0
_AUDIT_ATTEMPTS: Final = 3  # a node on a busy machine may miss a status request
_STILL_S: Final = 15.0


def resolve(folder: Path, topology: Topology, seed: int) -> int:
    """Retry every request whose outcome is unknown, and return how many there were.

    The results go to a separate history, under their original request ids.
    """
    histories = sorted(folder.glob("history-*.ndjson"))
    intents = history_file.read(histories).unresolved()
    if not intents:
        return 0
    with Recorder(folder / "history-resolved.ndjson") as recorder:

        def record(line: Line) -> None:
            # The intent and its unknown result are already in the original history.
            if isinstance(line, ResultRecord) and line.result is not Result.UNKNOWN:
                words = line.resolved or describe_resolution(line.result, line.reply)
                recorder.write(msgspec.structs.replace(line, resolved=f"after the load, {words}"))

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
        run_calls(calls, nodes, _GIVE_UP_MS)
    return len(intents)


def take_ledgers(folder: Path, cluster: Cluster, log: EventLog) -> None:
    """Export every reachable replica, and audit the in-sync ones at a common index.

    Other replicas are exported as they are. Raises `DrillFailed` if the in-sync replicas do not
    converge.
    """
    statuses, leader = _at_rest(cluster)
    counted = frozenset(leader.counted)
    found = {name: each for name, each in statuses.items() if each is not None}
    for name, status in found.items():
        with Control(cluster.topology.control_endpoints[name]) as control:
            path = folder / f"ledger-{name}.ndjson"
            try:
                with path.open("w", encoding="utf-8") as file:
                    file.writelines(f"{line}\n" for line in control.export(status.applied_index))
            except ControlError as problem:
                path.unlink()
                log.note(f"no ledger of {name}", str(problem))
    # An audit needs a common index, which only in-sync replicas are sure to reach.
    endpoints = cluster.topology.control_endpoints
    audited = audit_all(
        {name: endpoints[name] for name, each in found.items() if each.replica in counted}, log
    )
    replicas = Replicas(
        states=msgspec.to_builtins(statuses),
        audits=msgspec.convert(audited.replicas, tuple[Audit, ...], from_attributes=True),
        counted=leader.counted,
        given_up=leader.given_up,
    )
    for name, each in statuses.items():
        if each is None:
            log.note(f"no ledger of {name}", "it is unreachable")
        elif each.replica not in counted:
            log.note(f"{name} is not in sync", _why(each, leader))
    target = folder / bundle.REPLICAS
    target.write_bytes(msgspec.json.format(msgspec.json.encode(replicas), indent=2))


def audit_all(endpoints: Mapping[str, Endpoint], log: EventLog) -> ClusterAudit:
    """Audit these replicas. The drill cannot pass if one of them gives no audit."""
    for _ in range(_AUDIT_ATTEMPTS):
        audited = audit_cluster(endpoints)
        if not audited.silent:
            break
    for name, why in audited.silent.items():
        log.add(Stopped(f"no audit of {name}: {why}"))
    return audited


def _why(status: NodeStatus, leader: NodeStatus) -> str:
    if status.replica in leader.given_up:
        return "discarded by a forced failover"
    behind = leader.applied_index - status.applied_index
    return f"catching up, {behind} entries behind" + (f"; {status.reason}" if status.reason else "")


def _at_rest(cluster: Cluster) -> tuple[Mapping[str, NodeStatus | None], NodeStatus]:
    """Wait for the in-sync replicas to converge; return all statuses and the leader's."""
    until_ms = cluster.now_ms() + _STILL_S * 1000
    words = "no node responds"
    while cluster.now_ms() < until_ms:
        statuses = cluster.statuses()
        leader = leader_of(statuses)
        found = {name: each for name, each in statuses.items() if each is not None}
        words = ", ".join(f"{name} at {each.applied_index}" for name, each in found.items())
        if leader is not None:
            there = [each for each in found.values() if each.replica in leader.counted]
            indexes = {each.applied_index for each in there}
            if len(there) == len(leader.counted) and indexes == {leader.last_index}:
                return statuses, leader
            words += f"; {len(there)} of {len(leader.counted)} in-sync replicas respond"
        else:
            words += "; no leader"
        cluster.sleep(0.1)
    raise DrillFailed(f"the replicas did not converge on one index: {words}")
