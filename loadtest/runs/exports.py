"""Streams ledger exports to files, concurrently and without a limit on their size."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import grpc

from deploy.clusters.node_client import Control, ControlError
from deploy.topology import Endpoint
from loadtest.evidence.bundle import EvidenceError

_IDLE_TIMEOUT_S: Final = 60.0
_DEADLINE_S: Final = 86_400.0
_ATTEMPTS: Final = 3
_PASSING: Final = (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.OUT_OF_RANGE)

LineFilter = Callable[[Iterable[str]], Iterator[str]]
ReadExport = Callable[[Control], Iterable[str]]


class ExportOutdated(EvidenceError):
    """A ledger has changed while it was read in parts."""

    def __init__(self) -> None:
        super().__init__("its rows of this run were still changing")


def read_whole_ledger(control: Control) -> Iterable[str]:
    """Have a node export its log and its ledger."""
    return control.export(timeout_s=_DEADLINE_S)


def export_ledgers(
    folder: Path,
    endpoints: Mapping[str, Endpoint],
    select: LineFilter = iter,
    read: ReadExport = read_whole_ledger,
) -> dict[str, str]:
    """Write each node's `ledger-NODE.ndjson`. Returns the error of each node that has none."""
    errors: dict[str, str] = {}
    last_line_s = dict.fromkeys(endpoints, time.monotonic())

    def receive(name: str) -> Iterator[str]:
        """Yield a node's export lines, and record when the latest one arrived."""
        for line in read(controls[name]):
            last_line_s[name] = time.monotonic()
            yield line

    def write_with_retries(name: str, path: Path) -> None:
        """Start again if the node was busy, or has moved on."""
        for attempt in range(1, _ATTEMPTS + 1):
            try:
                with path.open("w", encoding="utf-8") as file:
                    file.writelines(f"{line}\n" for line in select(receive(name)))
                return
            except (ControlError, ExportOutdated) as problem:
                is_lasting = isinstance(problem, ControlError) and problem.code not in _PASSING
                if is_lasting or attempt == _ATTEMPTS:
                    raise

    def write(name: str) -> None:
        """Write one node's export to its file, or record the error and delete the file."""
        path = folder / f"ledger-{name}.ndjson"
        try:
            write_with_retries(name, path)
        except (ControlError, EvidenceError) as problem:
            path.unlink()
            errors[name] = str(problem)
        except OSError:
            path.unlink(missing_ok=True)  # the verdict needs the space
            raise

    # The connections close first, which ends the threads after a timeout or an interrupt.
    with ThreadPoolExecutor(len(endpoints)) as threads, ExitStack() as stack:
        controls = {name: stack.enter_context(Control(each)) for name, each in endpoints.items()}
        exports = [threads.submit(write, name) for name in endpoints]
        while wait(exports, timeout=1.0).not_done:
            if time.monotonic() - max(last_line_s.values()) > _IDLE_TIMEOUT_S:
                break
    for each in exports:
        each.result()
    return errors
