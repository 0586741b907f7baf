"""Writes and reads a run's evidence directory."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from deploy.clusters.interface import Cluster
from deploy.topology import Topology
from deploy.topology import decode as decode_topology
from loadtest.client import history_file
from loadtest.client.history import History
from loadtest.client.history_file import HistoryError
from loadtest.drills.definition import drill as drills
from loadtest.drills.definition.drill import Drill
from loadtest.drills.verdict import old_evidence as old_layout
from loadtest.drills.verdict.criteria import Criteria
from loadtest.drills.verdict.result import RunResult, to_load_document
from loadtest.evidence import bundle, events, losses
from loadtest.evidence.bundle import EvidenceError, Manifest
from loadtest.evidence.charges import CHARGES, SYSTEM, SystemFile
from loadtest.evidence.commands import COMMANDS, RecordedCommand
from loadtest.evidence.events import AnyEvent, Entry
from loadtest.evidence.losses import WrongPayment
from loadtest.evidence.plots import PLOTS, Plot
from loadtest.evidence.target import RunTarget
from loadtest.runs.seal import EVENTS, VERDICT, versions, write_json
from loadtest.verdicts.text import Check
from loadtest.verdicts.wrong_payments import Example, list_examples

DRILL: Final = "drill.json"
CRITERIA: Final = "load-test.json"
"""A load test writes it once everything that its verdict needs is in the folder."""
TOPOLOGY: Final = "topology.json"
CLOCK_OFFSETS: Final = "clock-offsets.json"
"""For a drill on hosts: each process's wall clock minus the runner's, in milliseconds."""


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
    verdict: RunResult
    events: tuple[AnyEvent, ...]
    process_logs: tuple[Entry, ...]
    history: History
    target: RunTarget
    cluster: Topology | None
    wrong: tuple[WrongPayment, ...] = ()
    plots: tuple[Plot, ...] = ()
    commands: tuple[RecordedCommand, ...] = ()
    examples: tuple[Example, ...] = ()

    @property
    def topology(self) -> Topology:
        """The cluster that the drill ran on. Raises `EvidenceError` for a user's own system."""
        if self.cluster is None:
            raise EvidenceError(f"{self.folder}: this drill did not run on a Kessai cluster")
        return self.cluster


def read(folder: Path) -> DrillEvidence:
    """Read a drill's evidence except for the ledgers. Raises `EvidenceError` naming the file."""
    history = read_history(folder)
    target = bundle.read_target(folder)
    logged = read_events(folder)
    charges = bundle.scan(folder, history).charges if (folder / CHARGES).exists() else None
    has_plots = (folder / PLOTS).exists()
    path = folder / COMMANDS
    manifest = bundle.read_manifest(folder)
    verdict = read_verdict(folder)
    return DrillEvidence(
        folder=folder,
        manifest=manifest,
        seal=bundle.digest(folder / bundle.MANIFEST),
        drill=read_drill(folder),
        verdict=verdict,
        events=logged,
        process_logs=read_process_logs(folder, history),
        history=history,
        target=target,
        cluster=None if target.system else read_topology(folder),
        wrong=tuple(losses.list_wrong(history, charges, losses.list_commands(logged))),
        plots=bundle.read_json(folder / PLOTS, tuple[Plot, ...]) if has_plots else (),
        commands=bundle.read_json(path, tuple[RecordedCommand, ...]) if path.exists() else (),
        examples=verdict.examples or list_examples(history, charges, verdict.findings),
    )


def read_history(folder: Path) -> History:
    """Read all histories of an evidence folder. Raises `EvidenceError`."""
    try:
        return history_file.read(sorted(folder.glob("history-*.ndjson")))
    except (OSError, HistoryError) as problem:
        raise EvidenceError(f"{folder}: {problem}") from problem


def read_verdict(folder: Path) -> RunResult:
    """Read a run's sealed verdict. Raises `EvidenceError`."""
    sealed = bundle.read_json(folder / VERDICT, RunResult)
    if sealed.workload and not sealed.measured_checks:
        return old_layout.convert_checks(sealed, bundle.read_json(folder / VERDICT, _Shown).checks)
    return old_layout.rename_rows(sealed) if old_layout.is_first_release(folder) else sealed


class _Shown(msgspec.Struct):
    checks: tuple[Check, ...] = ()


def read_criteria(folder: Path) -> Criteria:
    """Read what a load test had to meet. Raises `EvidenceError`."""
    path = folder / CRITERIA
    return to_criteria(bundle.read_json(path, dict[str, Any]), path)


def to_criteria(stored: dict[str, Any], path: Path) -> Criteria:
    """Convert the criteria that any release stored in `path`. Raises `EvidenceError`."""
    try:
        return msgspec.convert(old_layout.convert_criteria(stored), Criteria, strict=False)
    except msgspec.MsgspecError as problem:
        raise EvidenceError(f"{path}: {problem}") from problem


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
        return drills.from_plain(old_layout.convert_drill(bundle.read_json(path, dict[str, Any])))
    except ValueError as problem:
        raise EvidenceError(f"{path}: {problem}") from problem


def read_events(folder: Path) -> tuple[AnyEvent, ...]:
    """Read the runner's events, which a load test may lack, in order. Raises `EvidenceError`."""
    path = folder / EVENTS
    if not (path.exists() or (folder / DRILL).exists()):
        return ()
    try:
        if old_layout.is_first_release(folder):
            return old_layout.read_events(path)
        return events.read(path)
    except (OSError, msgspec.MsgspecError) as problem:
        raise EvidenceError(f"{path}: {problem}") from problem


def read_process_logs(folder: Path, history: History) -> tuple[Entry, ...]:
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
        log_path(folder, name).write_bytes(written)


def log_path(folder: Path, process: str) -> Path:
    """Return the path of a process's log in an evidence folder."""
    return folder / f"log-{process}.txt"


def begin(folder: Path, drill: Drill, target: Topology | SystemFile) -> None:
    """Write the drill definition and its target to the evidence folder."""
    write_json(folder / DRILL, drill)
    write_json(folder / (SYSTEM if isinstance(target, SystemFile) else TOPOLOGY), target)


def seal(
    folder: Path,
    drill: Drill,
    target: Topology | SystemFile,
    evaluated: RunResult,
    *,
    command: str,
    started_at: str,
    seed: int,
) -> None:
    """Write a drill's verdict, definition and target, then a manifest of its files' hashes."""
    begin(folder, drill, target)
    write_json(folder / VERDICT, evaluated)
    bundle.seal(folder, Manifest(drill.name, command, started_at, seed, versions()))


def seal_load_test(folder: Path, criteria: Criteria, result: RunResult, manifest: Manifest) -> None:
    """Write a load test's criteria and result, then a manifest of its files' hashes."""
    write_json(folder / CRITERIA, criteria)
    write_json(folder / VERDICT, to_load_document(result))
    bundle.seal(folder, msgspec.structs.replace(manifest, format=bundle.FORMAT))
