"""The review directory (docs/review.md), which is saved after every run."""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from coordinator.runtime.atomic_files import (
    write_atomically,
)
from loadtest.evidence.usage import Limit
from loadtest.review.observations import Capacity, Run
from loadtest.review.plan import Plan, ReviewError
from loadtest.review.scenarios import (
    SINGLE_FAILURES,
    SITE_FLEET,
    SITE_WITHOUT_WITNESS,
    SLOW_SITE,
    SLOW_STANDBY,
    WITNESS,
    Scenario,
)

FORMAT: Final = 9
RESULTS: Final = "results.json"
EVIDENCE: Final = "evidence"
REPORTS: Final = "reports"


class _Header(msgspec.Struct):
    format: int


class _Results(_Header):
    plan: Plan
    runs: list[Run]


class ReviewStore:
    """The plan and runs stored in `folder`; empty if there are none. Raises `ReviewError`."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        stored = _read_results(folder / RESULTS)
        self.plan, self.runs = stored.plan, stored.runs

    def save(self) -> None:
        """Replaces the stored results atomically."""
        results = _Results(FORMAT, self.plan, self.runs)
        write_atomically(self.folder / RESULTS, msgspec.json.encode(results))

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the review's directory against other writers during the block, and reload its runs.

        Creates the directory if needed. Raises `ReviewError`.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        with (self.folder / "lock").open("a") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise ReviewError(f"another review is running in {self.folder}") from None
            self.runs = _read_results(self.folder / RESULTS).runs  # one may have just finished
            yield


def _read_results(path: Path) -> _Results:
    """Read a review's stored results; empty if the file is missing. Raises `ReviewError`."""
    try:
        data = path.read_bytes()
        if not 1 <= (found := msgspec.json.decode(data, type=_Header).format) <= FORMAT:
            raise ValueError(f"it has format {found}, and this release reads formats 1 to {FORMAT}")
        results = msgspec.json.decode(data, type=_Results)
        if found == 1:  # it keeps the scenarios that it was planned with, and so stays complete
            results.plan = msgspec.structs.replace(results.plan, crashes_only=True)
        if found < 5:
            results.plan = msgspec.structs.replace(results.plan, earlier_procedure=True)
        if found < 6:
            results.plan = msgspec.structs.replace(
                results.plan,
                later_scenarios=(SLOW_SITE.name, SITE_FLEET.name),
                latency_rate=results.plan.rate,
            )
        if found < 7:
            results.plan = _with_later_scenarios(results.plan, WITNESS, SITE_WITHOUT_WITNESS)
        if found < 8:
            results.plan = msgspec.structs.replace(results.plan, combinations=False)
        if found < 9:
            results.plan = _with_later_scenarios(results.plan, SLOW_STANDBY)
            results.plan = msgspec.structs.replace(results.plan, earlier_combinations=True)
        if found < 4:
            for run in results.runs:
                _mark_capacity_as_lower_bound(run)
        if results.plan.design not in results.plan.topologies:
            raise ValueError("its design is not one of its topologies")
    except FileNotFoundError:
        return _Results(FORMAT, Plan(), [])
    except (OSError, ValueError, msgspec.MsgspecError) as problem:
        raise ReviewError(f"cannot read {path}: {problem}; choose another --out") from problem
    return results


def _with_later_scenarios(plan: Plan, *scenarios: Scenario) -> Plan:
    """Let a plan be complete without scenarios that its release lacked."""
    chosen = plan.chosen_scenarios
    has_all = all(each.name in chosen for each in SINGLE_FAILURES if not each.planned)
    if chosen and not has_all:  # a review of a few chosen failures did not choose these either
        return plan
    later = (*plan.later_scenarios, *(each.name for each in scenarios))
    return msgspec.structs.replace(plan, later_scenarios=later)


def _mark_capacity_as_lower_bound(run: Run) -> None:
    """Correct a run of formats 1 to 3, which could not tell a busy generator from the cluster."""
    for name, each in run.observations.items():
        if isinstance(each, Capacity):
            limit = Limit.TERMINALS if each.lower_bound else None
            run.observations[name] = Capacity(each.rate, lower_bound=True, limited_by=limit)
