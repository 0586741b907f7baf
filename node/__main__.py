"""Runs a settlement node: `python -m node SETTINGS.json [--new-disk]`.

If its disk is full, it stays up as a halted node, and restarts itself once there is space.
If its data is damaged, it stays up as a halted node until it is stopped or rebuilds itself.
"""

import os

# uvloop starts a worker with fork(). gRPC would first wait for its threads, of which one may be
# waiting for the GIL in a TLS handshake, and the node would hang. Workers exec at once anyway.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

import argparse
import sys
from functools import partial
from pathlib import Path

import uvloop

from coordinator.etcd.credentials import EtcdCredentials
from coordinator.runtime.garbage import tune_garbage_collector
from coordinator.runtime.installation import install_advice
from coordinator.runtime.interrupts import exit_on_sigterm
from coordinator.runtime.open_files import raise_file_limit
from coordinator.runtime.settings import SettingsError
from coordinator.runtime.structured_log import print_error
from coordinator.tls.connections import Credentials, checked_credentials
from coordinator.tls.names import CertificateError
from node.acquirers.connection import require_codec
from node.drill_faults import watch_fault_files
from node.embedded.damaged_process import DamagedNode
from node.embedded.full_disk_process import FullDiskNode
from node.embedded.process import Node
from node.serving import REBUILD, RESTART_CODES
from node.settings import Postgres, Settings, load
from node.storage import Recovered, Store, StoreCorrupt, StoreFull, StoreRefused, set_aside
from node.storage.errors import as_store_refused
from node.storage.recovery import Lock

SWITCH_INTERVAL_S = 0.0005
"""How long a thread may hold the interpreter: the store must not wait 5 ms for the event loop."""


@exit_on_sigterm()
def main() -> int:
    """Run a node; return 0 after a clean stop, 2 if startup was refused, or 1 on failure."""
    parser = argparse.ArgumentParser(prog="python -m node", description=__doc__)
    parser.add_argument("settings", type=Path)
    parser.add_argument(
        "--new-disk",
        action="store_true",
        help="move the existing data aside and start as a new, empty replica",
    )
    arguments = parser.parse_args()
    watch_fault_files()
    try:
        settings = load(arguments.settings)
        tls = checked_credentials(settings.tls)
        if settings.external_etcd:
            EtcdCredentials(settings.external_etcd)  # validates the files
        if settings.acquirers:
            require_codec()
        if settings.postgres:
            if arguments.new_disk:
                raise SettingsError("--new-disk does not apply: the ledger is in PostgreSQL")
            return _run_on_postgres(settings, settings.postgres, tls, arguments.settings)
        if arguments.new_disk:
            _archive(settings)
        exit_code = _run_embedded(settings, tls, arguments.settings)
        if exit_code == REBUILD:
            _archive(settings)
    except (CertificateError, SettingsError, StoreRefused) as problem:
        print_error(f"refused to start: {problem}")
        return 2
    if exit_code in RESTART_CODES:
        # Re-execute, so that no state of the failed incarnation survives.
        os.execv(sys.executable, [sys.executable, "-m", "node", str(arguments.settings)])
    return exit_code


def _run_embedded(settings: Settings, tls: Credentials | None, settings_file: Path) -> int:
    """Run the node and return its exit code. Raises `StoreRefused`."""
    try:
        store, recovered = _open_store(settings)
    except StoreFull as problem:
        retry = partial(_open_store, settings)
        return uvloop.run(FullDiskNode(settings, problem, retry, tls, settings_file).run())
    except StoreCorrupt as problem:
        # Locked, as by a store, so that no other process archives or replaces the files.
        lock = Lock(Path(settings.folder))
        try:
            return uvloop.run(DamagedNode(settings, problem, tls, settings_file).run())
        finally:
            lock.release()
    _tune_interpreter()
    try:
        return uvloop.run(Node(settings, store, recovered, tls, settings_file).run())
    finally:
        store.close()


def _archive(settings: Settings) -> None:
    """Move the node's data aside, so that it starts empty. Raises `StoreRefused`."""
    folder = Path(settings.folder)
    with as_store_refused(folder, "the data cannot be moved aside"):
        print_error(f"old data moved to: {set_aside(folder)}")


def _run_on_postgres(
    settings: Settings, database: Postgres, tls: Credentials | None, settings_file: Path
) -> int:
    """Run a node on the PostgreSQL engine, and return its exit code."""
    try:
        from node.postgres.process import PostgresNode
    except ImportError as problem:
        raise SettingsError(
            f"the PostgreSQL engine needs its extra ({problem}): {install_advice('postgres')}"
        ) from problem
    _tune_interpreter()
    return uvloop.run(PostgresNode(settings, database, tls, settings_file).run())


def _tune_interpreter() -> None:
    """Raise the file limit, and tune thread switching and garbage collection for latency."""
    raise_file_limit()  # each terminal needs a connection
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    tune_garbage_collector()


def _open_store(settings: Settings) -> tuple[Store, Recovered]:
    """Open the node's store. Raises `StoreRefused`."""
    return Store.open(
        Path(settings.folder),
        node=settings.node,
        entries_in_memory=settings.limits.entries_in_memory,
        scrub_bytes_s=settings.limits.scrub_bytes_s,
        held_rows=settings.limits.held_rows,
        fault_file=Path(settings.disk_fault_file) if settings.disk_fault_file else None,
    )


if __name__ == "__main__":
    sys.exit(main())
