"""Waits for the outboxes to drain after the load, and copies the test acquirers' books."""

import csv
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

from deploy.acquirer.storage import BooksError, find_end, write_daily_file
from deploy.clusters import ClusterError
from deploy.clusters.interface import Cluster
from deploy.topology import Topology
from loadtest.client import history_file
from loadtest.evidence import bundle
from loadtest.evidence.books import AcquirerBooks
from loadtest.evidence.events import EventLog, Stopped
from loadtest.runs.seal import write_json

_DRAIN_S: Final = 20.0
"""The time for delivering a backlog, in addition to the links' own timeouts and delays."""

_QUIET_MS: Final = 1_500.0
"""How long no message may be reported. A node's figures can be a second old."""

_POLL_INTERVAL_S: Final = 0.25


def await_empty_outboxes(cluster: Cluster, log: EventLog, *, is_idle: bool) -> None:
    """Wait until the acquirers have answered every message. Otherwise the run cannot pass.

    Unless the cluster `is_idle`, other clients' later messages are ignored.
    """
    acquirers = cluster.topology.acquirers
    if not acquirers:
        return
    within_s = (
        _DRAIN_S
        + max(
            3 * each.timeout_ms + (0 if each.remembers_reversals else each.reverse_again_ms)
            for each in acquirers
        )
        / 1000
    )
    began_ms = busy_ms = cluster.now_ms()
    backlog = ""

    def is_drained() -> bool:
        """Poll once, and return whether nothing has been waiting for a while."""
        nonlocal backlog, busy_ms
        min_age_ms = None if is_idle else cluster.now_ms() - began_ms
        if waiting := _describe_backlog(cluster, min_age_ms):
            backlog, busy_ms = waiting, cluster.now_ms()
        return not waiting and cluster.now_ms() - busy_ms >= _QUIET_MS

    if not cluster.wait(is_drained, within_s, _POLL_INTERVAL_S):
        log.add(Stopped(f"the outboxes did not drain within {within_s:.0f} s: {backlog}"))


def _describe_backlog(cluster: Cluster, min_age_ms: float | None) -> str:
    """Describe what still awaits an acquirer, or return "". `min_age_ms` ignores newer messages."""
    nodes = [each for each in cluster.statuses().values() if each]
    if not any(node.serving for node in nodes):
        return "no node is serving"
    for node in nodes:
        for link in node.acquirers:
            if link.queued and link.oldest_queued_ms >= (min_age_ms or 0):
                return f"{link.queued:,} messages await {link.name}"
            if link.in_flight and min_age_ms is None:
                return f"{link.in_flight:,} payments on {node.node} await {link.name}"
    return ""


def save_acquirers(folder: Path, topology: Topology) -> None:
    """Save the list of a topology's acquirers to `folder`, if it has any."""
    if listed := [
        AcquirerBooks(
            each.name,
            each.services,
            each.brands,
            is_simulated=each.simulated,
            decline_rate=each.simulation.decline_rate,
        )
        for each in topology.acquirers
    ]:
        write_json(folder / bundle.ACQUIRERS, listed)


def find_ends_of_books(cluster: Cluster) -> dict[str, int]:
    """Return where each test acquirer's books end now. Raises `ClusterError` and `BooksError`."""
    acquirers = cluster.topology.simulated_acquirers
    return {each.name: find_end(cluster.acquirer_folder(each.name)) for each in acquirers}


def take_books(
    folder: Path, cluster: Cluster, log: EventLog, starts: Mapping[str, int] | None
) -> None:
    """Save the list of acquirers, and each test acquirer's daily file, to `folder`.

    `starts` is what `find_ends_of_books` returned before the load. With it, only the later rows
    of the terminals in the folder's histories are kept.
    """
    acquirers = cluster.topology.acquirers
    if not acquirers:
        return
    save_acquirers(folder, cluster.topology)
    terminals = None if starts is None else _read_terminals(folder)
    for each in acquirers:
        if not each.simulated:
            log.note(f"the books of {each.name} are not checked", "it is a real acquirer")
            continue
        path = bundle.books_path(folder, each.name)
        try:
            start = starts.get(each.name, 0) if starts else 0
            write_daily_file(cluster.acquirer_folder(each.name), path, from_byte=start)
            if terminals is not None:
                _keep_terminals(path, terminals)
        except (BooksError, ClusterError, OSError) as problem:
            path.unlink(missing_ok=True)
            log.add(Stopped(f"no books of {each.name}: {problem}"))


def _read_terminals(folder: Path) -> set[str]:
    """Return the terminals that sent a request in the folder's histories."""
    history = history_file.scan(folder)
    return {intent.request.terminal for intent in history.intents}


def _keep_terminals(path: Path, terminals: Collection[str]) -> None:
    """Remove the rows of all other terminals from a daily file. Raises `OSError`."""
    with path.open(encoding="utf-8", newline="") as file:
        rows = csv.reader(file)
        header = next(rows)
        column = header.index("terminal")
        path.unlink()  # the open file stays readable
        with path.open("w", encoding="utf-8", newline="") as reduced:
            writer = csv.writer(reduced, lineterminator="\n")
            writer.writerow(header)
            writer.writerows(row for row in rows if row[column] in terminals)
