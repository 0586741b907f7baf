"""Writes, reads and evaluates a drill's evidence directory."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from deploy.clusters.interface import Cluster
from deploy.topology import Topology
from deploy.topology import decode as decode_topology
from loadtest.client import history_file
from loadtest.client.history import History
from loadtest.client.history_file import HistoryError
from loadtest.drills.control import survey
from loadtest.drills.definition import drill as drills
from loadtest.drills.definition.drill import Drill, Thresholds
from loadtest.drills.verdict import delays, format5
from loadtest.drills.verdict import old_evidence as old_layout
from loadtest.drills.verdict import result as verdict
from loadtest.drills.verdict.halts import Halts, find_halts
from loadtest.drills.verdict.measurement import RecordedDrill
from loadtest.drills.verdict.result import DrillVerdict, RunSummary, summarise_events
from loadtest.evidence import bundle, events, latency, losses, metrics
from loadtest.evidence.bundle import EvidenceError, Manifest
from loadtest.evidence.charges import CHARGES, SYSTEM, SystemFile
from loadtest.evidence.events import AnyEvent, Entry
from loadtest.evidence.ledger import Evidence
from loadtest.evidence.losses import WrongPayment
from loadtest.evidence.metrics import NothingMeasured
from loadtest.evidence.plots import PLOTS, Plot
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.target import CLUSTER, RunTarget
from loadtest.evidence.usage import summarise_usage
from loadtest.load.replay.row_index import break_down_run
from loadtest.runs.seal import EVENTS, VERDICT, versions, write_json
from loadtest.verdicts.decide import WithoutDelay
from loadtest.verdicts.formats import rules_of

DRILL: Final = "drill.json"
TOPOLOGY: Final = "topology.json"
CLOCK_OFFSETS: Final = "clock-offsets.json"
"""For a drill on hosts: each process's wall clock minus the runner's, in milliseconds."""
RUN_STATUS: Final = "playing.json"
"""A status file that the runner keeps locked while the drill runs."""


class RunStatus(msgspec.Struct, frozen=True):
    """The pid and current step of a running drill."""

    pid: int
    step: int = 0


@dataclass(frozen=True, slots=True)
class DrillEvidence:
    """One drill's evidence in memory, except for the ledgers.

    `process_logs`: the node and coordinator logs, on the histories' clock. `seal`: the manifest's
    SHA-256. `wrong` and `plots`: the wrong payments and Prometheus series of a user's own system.
    """

    folder: Path
    manifest: Manifest
    seal: str
    drill: Drill
    verdict: DrillVerdict
    events: tuple[AnyEvent, ...]
    process_logs: tuple[Entry, ...]
    history: History
    target: RunTarget
    cluster: Topology | None
    wrong: tuple[WrongPayment, ...] = ()
    plots: tuple[Plot, ...] = ()

    @property
    def topology(self) -> Topology:
        """The cluster that the drill ran on. Raises `EvidenceError` for a user's own system."""
        if self.cluster is None:
            raise EvidenceError(f"{self.folder}: this drill did not run on a Kessai cluster")
        return self.cluster


def read(folder: Path) -> DrillEvidence:
    """Read a drill's evidence except for the ledgers. Raises `EvidenceError` naming the file."""
    history = _read_history(folder)
    target = bundle.read_target(folder)
    logged = read_events(folder)
    charges = bundle.scan(folder, history).charges if (folder / CHARGES).exists() else None
    has_plots = (folder / PLOTS).exists()
    return DrillEvidence(
        folder=folder,
        manifest=bundle.read_manifest(folder),
        seal=bundle.digest(folder / bundle.MANIFEST),
        drill=read_drill(folder),
        verdict=read_verdict(folder),
        events=logged,
        process_logs=_read_process_logs(folder, history),
        history=history,
        target=target,
        cluster=None if target.system else read_topology(folder),
        wrong=tuple(losses.list_wrong(history, charges, losses.list_commands(logged))),
        plots=bundle.read_json(folder / PLOTS, tuple[Plot, ...]) if has_plots else (),
    )


def _read_history(folder: Path) -> History:
    """Read all histories of an evidence folder. Raises `EvidenceError`."""
    try:
        return history_file.read(sorted(folder.glob("history-*.ndjson")))
    except (OSError, HistoryError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem


def read_verdict(folder: Path) -> DrillVerdict:
    """Read the sealed verdict from a drill's evidence. Raises `EvidenceError`."""
    sealed = bundle.read_json(folder / VERDICT, DrillVerdict)
    return old_layout.rename_rows(sealed) if old_layout.is_first_release(folder) else sealed


def read_topology(folder: Path) -> Topology:
    """The topology that the drill ran on. Raises `EvidenceError`."""
    path = folder / TOPOLOGY
    try:
        return decode_topology(path.read_bytes())
    except (OSError, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{path}: {problem}") from problem


def read_drill(folder: Path) -> Drill:
    """Read the drill definition from its evidence folder. Raises `EvidenceError`."""
    path = folder / DRILL
    try:
        return drills.from_plain(bundle.read_json(path, dict[str, Any]))
    except ValueError as problem:
        raise EvidenceError(f"{path}: {problem}") from problem


def read_events(folder: Path) -> tuple[AnyEvent, ...]:
    """Read the drill runner's events from the evidence, in order. Raises `EvidenceError`."""
    path = folder / EVENTS
    try:
        if old_layout.is_first_release(folder):
            return old_layout.read_events(path)
        return events.read(path)
    except (OSError, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{path}: {problem}") from problem


def _read_process_logs(folder: Path, history: History) -> tuple[Entry, ...]:
    """Merge the processes' log entries in time order, on the clock of `history`."""
    offset_ms = history.headers[0].unix_at_zero_ms if history.headers else 0.0
    measured = folder / CLOCK_OFFSETS
    skew_ms = bundle.read_json(measured, dict[str, float]) if measured.exists() else {}
    found = [
        msgspec.structs.replace(entry, at_ms=entry.at_ms - skew_ms.get(entry.who, 0) - offset_ms)
        for path in sorted(folder.glob("log-*.txt"))
        for entry in events.parse_process_log(path.read_bytes())
    ]
    if old_layout.is_first_release(folder):
        found = [old_layout.add_facts(entry) for entry in found]
    return tuple(sorted(found, key=lambda entry: entry.at_ms))


def logged_processes(topology: Topology) -> list[str]:
    """Return the names of the processes whose logs are kept as evidence.

    These are the nodes, database servers, test acquirers and coordinators.
    """
    names = [each.name for each in topology.nodes]
    names += [f"{each.name}.db" for each in topology.database_servers]
    names += [each.name for each in topology.simulated_acquirers]
    return [*names, *(each.name for each in topology.coordinators)]


def copy_log(folder: Path, cluster: Cluster, name: str, from_byte: int | None = None) -> None:
    """Copy a process's log into the evidence, if it has one.

    With `from_byte`, the process may have logged nothing, and an empty file then shows that.
    """
    written = cluster.read_log(name, from_byte or 0)
    if written or from_byte is not None:
        _log_path(folder, name).write_bytes(written)


def _log_path(folder: Path, process: str) -> Path:
    """Return the path of a process's log in an evidence folder."""
    return folder / f"log-{process}.txt"


def evaluate_folder(
    folder: Path, thresholds: Thresholds, evidence_format: int = bundle.FORMAT
) -> DrillVerdict:
    """Read a drill's recorded files, and compute its pass, fail or inconclusive verdict.

    `evidence_format` selects the version of the rules.
    """
    rules = rules_of(evidence_format)
    logged = read_events(folder)
    summary = summarise_events(logged)
    if old_layout.is_first_release(folder):
        summary = old_layout.merge_summary(read_verdict(folder).course, summary)
    try:
        summary = replace(summary, services=survey.min_services_available(folder))
        target = bundle.read_target(folder)
        evidence = bundle.read(folder)
        halts = None
        if rules.checks_halts and target.has_node_logs:
            nodes = bundle.read_json(folder / bundle.REPLICAS, bundle.Replicas).states
            unlogged = [name for name in nodes if not _log_path(folder, name).exists()]
            halts = find_halts(logged, _read_process_logs(folder, evidence.history), unlogged)
        evaluated = evaluate_evidence(
            thresholds, summary, evidence, evidence_format, logged, halts, target
        )
    except (EvidenceError, HistoryError, NothingMeasured) as problem:
        summary = replace(summary, unplayed=summary.unplayed or str(problem))
        return _evaluate_incomplete(folder, thresholds, summary, evidence_format, logged)
    if not rules.needs_payments or evaluated.figures is None:
        return evaluated
    payments, stopped_ms = metrics.payments_of(evidence.history), evaluated.figures.stopped_ms
    began_ms = evaluated.figures.began_ms
    return replace(
        evaluated,
        latencies=tuple(latency.around_faults(payments, logged, stopped_ms)),
        latency_breakdown=break_down_run(folder, evidence.history, began_ms, summary.steady_ms),
    )


def _evaluate_incomplete(
    folder: Path,
    thresholds: Thresholds,
    summary: RunSummary,
    evidence_format: int,
    logged: Sequence[AnyEvent],
) -> DrillVerdict:
    """Judge a drill without ledgers or load. It fails if a halt or an outage is the reason."""
    rules = rules_of(evidence_format)
    judged = unmeasured = verdict.compute_verdict(thresholds, None, summary, (), evidence_format)
    with suppress(EvidenceError, NothingMeasured):
        if rules.checks_halts and (history := _read_history(folder)).headers:
            halts = find_halts(logged, _read_process_logs(folder, history))
            judged = verdict.compute_verdict(
                thresholds, None, summary, (), evidence_format, halts=halts
            )
            if rules.is_unified and judged.ruling is not Ruling.FAIL:
                evidence = Evidence(history, (), (), acquirers=bundle.list_acquirers(folder))
                judged = evaluate_evidence(thresholds, summary, evidence, evidence_format, logged)
    return judged if judged.ruling is Ruling.FAIL else unmeasured


def evaluate_evidence(
    thresholds: Thresholds,
    summary: RunSummary,
    evidence: Evidence,
    evidence_format: int = bundle.FORMAT,
    logged: Sequence[AnyEvent] = (),
    halts: Halts | None = None,
    target: RunTarget = CLUSTER,
) -> DrillVerdict:
    """Compute a drill's verdict from evidence in memory. Raises `NothingMeasured`.

    The metrics about acquirers take the times of faults from the event log `logged`.
    """
    drill = RecordedDrill(thresholds, summary, evidence, logged, rules_of(evidence_format), target)
    measured = drill.measure()
    estimates: Iterable[WithoutDelay] = ()
    if drill.rules.is_unified:
        estimates = delays.estimate(drill, measured)
    elif drill.rules.excuses_crowding:
        estimates = format5.estimate(drill, measured)
    figures = measured.figures
    assert figures is not None
    from_ms = figures.began_ms if summary.steady_ms is None else summary.steady_ms
    return verdict.compute_verdict(
        thresholds,
        figures,
        measured.summary,
        measured.findings,
        evidence_format,
        measured.acquirers,
        halts=halts,
        target=target,
        impact=measured.impact,
        situations=measured.situations,
        losses=measured.losses,
        operations=measured.operations,
        estimates=estimates,
        usage=summarise_usage(evidence.history, from_ms, figures.stopped_ms),
    )


def begin(folder: Path, drill: Drill, target: Topology | SystemFile) -> None:
    """Write the drill definition and its target to the evidence folder."""
    write_json(folder / DRILL, drill)
    write_json(folder / (SYSTEM if isinstance(target, SystemFile) else TOPOLOGY), target)


class RunLock:
    """A locked file that marks a drill as running until it is removed or the process exits."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / RUN_STATUS
        self._file = self._path.open("wb", buffering=0)
        fcntl.flock(self._file, fcntl.LOCK_EX)
        self.at(0)

    def at(self, step: int) -> None:
        """Record in the lock file which drill step is running, for status queries."""
        self._file.seek(0)
        self._file.write(msgspec.json.encode(RunStatus(os.getpid(), step)) + b"\n")

    def remove(self) -> None:
        """Delete the lock file and release the lock."""
        self._path.unlink(missing_ok=True)
        self._file.close()


def run_status(folder: Path) -> RunStatus | None:
    """Return the status of the drill writing to `folder`, or None if it is not running."""
    try:
        with (folder / RUN_STATUS).open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return msgspec.json.decode(file.readline(), type=RunStatus)
    except (OSError, msgspec.MsgspecError):
        pass
    return None


def seal(
    folder: Path,
    drill: Drill,
    target: Topology | SystemFile,
    evaluated: DrillVerdict,
    *,
    command: str,
    started_at: str,
    seed: int,
) -> None:
    """Write a drill's verdict, definition and target, then a manifest of its files' hashes."""
    begin(folder, drill, target)
    write_json(folder / VERDICT, evaluated)
    if evaluated.losses:
        evidence = bundle.read(folder)
        losses.write_csv(folder, evidence.history, evidence.charges, read_events(folder))
    bundle.seal(folder, Manifest(drill.name, command, started_at, seed, versions()))
