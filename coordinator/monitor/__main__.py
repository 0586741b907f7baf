"""Runs a coordinator: `python -m coordinator.monitor SETTINGS.json`.

SIGTERM or SIGINT stops it. It has no durable state and may be killed at any time.
"""

import argparse
import asyncio
import signal
import sys
from pathlib import Path

import uvloop

from coordinator.etcd.client import EtcdClient
from coordinator.etcd.credentials import EtcdCredentials
from coordinator.etcd.disk_watch import DiskWatch
from coordinator.etcd.leader_placement import LeaderPlacement
from coordinator.event_log import EventRecorder
from coordinator.keyvalue import UnsupportedVersion
from coordinator.monitor.monitor import Monitor
from coordinator.monitor.probe import GrpcProbeChannel
from coordinator.monitor.settings import CoordinatorSettings, load
from coordinator.records import Keys
from coordinator.runtime.clocks import new_event_stamp, wall_ms
from coordinator.runtime.settings import SettingsError
from coordinator.runtime.structured_log import StructuredLog, print_error
from coordinator.tls.certificate_changes import log_certificate_changes
from coordinator.tls.connections import Credentials, checked_credentials
from coordinator.tls.names import CertificateError


def main() -> int:
    """Run the coordinator process and return its exit code.

    The code is 0 after a clean stop, 2 if startup was refused, or 1 after a failure.
    """
    parser = argparse.ArgumentParser(prog="python -m coordinator.monitor", description=__doc__)
    parser.add_argument("settings", type=Path)
    try:
        settings = load(parser.parse_args().settings)
        tls = checked_credentials(settings.tls)
        if settings.external_etcd:
            EtcdCredentials(settings.external_etcd)  # validates the files
    except (CertificateError, SettingsError) as problem:
        print_error(f"refused to start: {problem}")
        return 2
    return uvloop.run(_run(settings, tls))


def _start_etcd_upkeep(
    settings: CoordinatorSettings, tls: Credentials | None, monitor: Monitor
) -> list[asyncio.Task[None]]:
    """Start measuring the local etcd member's disk, and placing etcd's leader."""
    key, deadline_ms = Keys(settings.cluster).configuration, settings.etcd_deadline_ms
    placement = LeaderPlacement(settings.etcd, key, deadline_ms, tls, monitor.record_event)
    disk = DiskWatch(settings.etcd[0], tls)
    monitor.describe_etcd = lambda: {"etcd_slow_sync_ms": disk.slow_sync_ms}
    placing = placement.run(monitor.wanted_etcd_leaders, lambda: monitor.slow_etcd_members)
    return [asyncio.create_task(each) for each in (disk.run(), placing)]


async def _run(settings: CoordinatorSettings, tls: Credentials | None) -> int:
    """Run the coordinator until a signal or a failure, and return the exit code."""
    stopping = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stopping.set)
    log = StructuredLog("coordinator", settings.name)
    etcd = EtcdClient(settings.etcd, settings.etcd_deadline_ms, tls, settings.external_etcd)
    try:
        await etcd.check_versions()
    except UnsupportedVersion as problem:
        print_error(f"refused to start: {problem}")
        await etcd.close()
        return 2
    recorder = EventRecorder(etcd, Keys(settings.cluster), settings.name, settings.place, wall_ms)
    monitor = Monitor(
        settings, etcd, recorder, log.write, lambda at: GrpcProbeChannel(at, tls), new_event_stamp
    )
    stop_signal = asyncio.ensure_future(stopping.wait())
    certificates = log_certificate_changes(tls, log.write)
    work = [
        asyncio.ensure_future(each)
        for each in (etcd.run_health_checks(), recorder.run(), monitor.run(), certificates)
    ]
    if settings.external_etcd is None:
        work += _start_etcd_upkeep(settings, tls, monitor)
    started = (
        f"in {settings.place}, {settings.switching.mode}, monitoring {len(settings.nodes)} nodes"
    )
    log.write("started", started)
    recorder.record("coordinator-started", started)
    exit_code = 0
    try:
        await asyncio.wait((stop_signal, *work), return_when=asyncio.FIRST_COMPLETED)
        for task in work:
            if task.done() and (defect := task.exception()) is not None:
                log.write("broken", repr(defect))
                exit_code = 1
        recorder.record("coordinator-stopped", f"in {settings.place}")
        await recorder.flush()
    finally:
        stop_signal.cancel()
        for task in work:
            task.cancel()
        await asyncio.gather(stop_signal, *work, return_exceptions=True)
        await etcd.close()
    log.write("stopped", "")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
