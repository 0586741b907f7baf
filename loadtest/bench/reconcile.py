"""Measures the real `kessai acquirer reconcile`: one file, against ledgers of different sizes."""

import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Final

import msgspec
import uvloop
from msgspec.structs import replace

from deploy.environment import child_environment
from deploy.japan_time import format_iso
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.state import PROJECT
from deploy.topology import find
from deploy.topology.loader import decode
from deploy.topology.toml_file import topology_toml
from loadtest.bench import rounds
from loadtest.bench.clusters import cluster_target
from loadtest.bench.usage import cpu_time
from loadtest.runs import aged_ledger, preload
from loadtest.stress.closed_loop import BenchError
from node.ledger.apply import apply_payload
from node.ledger.commands import AcquirerResult, Type, encode_batch, result_command
from node.ledger.horizon import Calendar, add_days
from node.replication.log import Entry
from node.storage.database import Database
from node.storage.ledger_tables import PendingRows
from node.storage.recovery import DISK
from node.storage.transaction_plan import TransactionPlan

LOAD_RATE: Final = 300

_DATE: Final = add_days(preload.OLD_DATE, 1)
_FIRST_INDEX: Final = 2**30  # above any preloaded entry, so that all ledgers give the same RRNs
_BATCH: Final = 1000
_LOAD_STEP_S: Final = 2.0
_HEADER: Final = "rrn,type,amount,response_code,merchant,terminal,business_date,processed_at"


class Run(msgspec.Struct):
    """One reconciliation, with the CPU time of the command and of each part of the cluster."""

    seconds: float
    cpu_s: dict[str, float]


class LoadedRun(msgspec.Struct):
    """One reconciliation during payments. `p99_ms` is that of its worst two seconds."""

    seconds: float
    failed_payments: int
    p99_ms: float


class LedgerCost(msgspec.Struct):
    """The reconciliations against a ledger with this many earlier `records`."""

    records: int
    runs: list[Run]
    under_load: LoadedRun


def measure(
    sizes: Sequence[int], *, rows: int, repeat: int, log: Callable[[str], None]
) -> list[LedgerCost]:
    """Start a cluster for each size, and reconcile in interleaved rounds, then under load.

    Raises `BenchError`, also if the file does not agree, and `ClusterError`.
    """
    with ExitStack() as stack:
        runs: dict[_Subject, list[Run]] = {}
        for number, size in enumerate(sizes, 1):
            host = f"127.70.0.{number}".encode()
            topology = decode(
                msgspec.json.encode(find("one-site-3node")).replace(b"127.0.0.1", host)
            )
            ready = stack.enter_context(cluster_target(str(size), topology, log).start())
            runs[_Subject(ready, size, rows, log)] = []
        for number, order in rounds.interleave(list(runs), repeat):
            log(f"round {number} of {repeat}")
            for subject in order:
                runs[subject].append(run := subject.run_idle())
                log(f"{subject.records:,} records: {sum(run.cpu_s.values()):.2f} s of CPU time")
        log(f"at {LOAD_RATE} payments/s")
        return [LedgerCost(each.records, runs[each], each.run_under_load()) for each in runs]


class _Subject:
    """A cluster with `records` preloaded sales and then a day of `rows`, and that day's file."""

    def __init__(
        self, ready: rounds.Ready, records: int, rows: int, log: Callable[[str], None]
    ) -> None:
        cluster = ready().cluster
        assert isinstance(cluster, ProcessCluster), "see `cluster_target`"
        self.records = records
        self._ready = ready
        self._file = cluster.root / "daily.csv"
        self._topology = cluster.root / "reconcile.toml"
        self._topology.write_bytes(topology_toml(cluster.topology))
        cluster.stop()
        disks = [Folder(cluster.root).data(node.name) / DISK for node in cluster.topology.nodes]
        preload.copy_to(disks, aged_ledger.prepare(cluster, records, log).file)
        log(f"adding a day of {rows:,} sales")
        with self._file.open("w", encoding="utf-8") as file:
            _add_day(disks, rows, file)
        cluster.start()

    def run_idle(self) -> Run:
        """Reconcile, and measure the CPU time."""
        with cpu_time({}, self._ready().processes) as cpu_s:
            started = time.perf_counter()
            before_s = _children_cpu_s()
            with self._start_command() as command:
                _require_agreement(command)
            cpu_s["command"] = _children_cpu_s() - before_s
        return Run(time.perf_counter() - started, cpu_s)

    def run_under_load(self) -> LoadedRun:
        """Reconcile, and send payments until that has ended."""
        server = self._ready()
        case = rounds.Case(rounds.Mode.RATE, arrival_rate=LOAD_RATE)
        steps: list[rounds.Measurement] = []
        started = time.perf_counter()
        with self._start_command() as command:
            while not steps or command.poll() is None:
                steps.append(uvloop.run(rounds.measure(server, case, _LOAD_STEP_S)))
            _require_agreement(command)
        return LoadedRun(
            seconds=time.perf_counter() - started,
            failed_payments=sum(each.failed for each in steps),
            p99_ms=max(each.p99_ms for each in steps),
        )

    @contextmanager
    def _start_command(self) -> Iterator[subprocess.Popen[bytes]]:
        """Run the reconciliation for at most the duration of the block."""
        arguments = ["acquirer", "reconcile", str(self._file), "-t", str(self._topology)]
        with subprocess.Popen(
            [sys.executable, "-m", "kessai", *arguments],
            cwd=PROJECT,
            env=child_environment(),
            stdout=subprocess.DEVNULL,
        ) as command:
            try:
                yield command
            finally:
                command.terminate()


def _require_agreement(command: subprocess.Popen[bytes]) -> None:
    """Wait for a reconciliation. Raises `BenchError` unless it finds no differences."""
    if status := command.wait():
        raise BenchError(f"the reconciliation exited with status {status}")


def _children_cpu_s() -> float:
    """Return the CPU seconds of all child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _add_day(disks: Sequence[Path], rows: int, file: IO[str]) -> None:
    """Write sales that an acquirer has approved to preloaded disks, and to its daily file."""
    print(_HEADER, file=file)
    calendar = Calendar()
    with ExitStack() as stack:
        databases = []
        for disk in disks:
            databases.append(Database(disk))
            stack.callback(databases[-1].close, tidy=True)
        for start in range(0, rows, _BATCH):
            index = _FIRST_INDEX + start
            stamp_ms = calendar.start_of(_DATE) + calendar.day_ms * start // rows
            pending = PendingRows(databases[0].rows)
            numbers = range(start, min(start + _BATCH, rows))
            file.writelines(_sell(pending, numbers, index, stamp_ms))
            for database in databases:
                database.flush(index, pending.changes)
        for database in databases:
            base = database.meta.base
            last = Entry(index, base.epoch, b"", base.hash)
            meta = database.meta.with_prune_point(last, stamp_ms)
            database.commit(TransactionPlan(meta, last, index))
            database.set_high_water(meta.promised, index, last.hash)


def _sell(ledger: PendingRows, numbers: range, index: int, stamp_ms: int) -> list[str]:
    """Apply sales, and then their approvals at `index`. Return their lines of the file."""
    sales = tuple(replace(preload.sale(number, _DATE), acquirer="cards") for number in numbers)
    receipts = apply_payload(ledger, index - 1, encode_batch(stamp_ms, sales))
    approvals = tuple(
        result_command(Type.RESOLVE, each.key, AcquirerResult(each.rrn, "00")) for each in receipts
    )
    apply_payload(ledger, index, encode_batch(stamp_ms, approvals))
    at = format_iso(stamp_ms)
    return [
        f"{receipt.rrn},SALE,{sale.amount_minor},00,{sale.merchant},{sale.terminal},{_DATE},{at}\n"
        for sale, receipt in zip(sales, receipts, strict=True)
    ]
