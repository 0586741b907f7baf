"""The pytest plugin of a release's run: it lists the tests, or runs and records those now due."""

import time
from collections import defaultdict
from pathlib import Path
from typing import Final

import msgspec
import pytest

from tests.soak_results import Case, Result, UnusableResultsError, append_results, find_commit
from tests.soak_shards import CI_SHARD, shard_of, shard_of_item

_SAVE_INTERVAL_S: Final = 5.0  # asking git after each of the quick tests would take minutes


class _Lister:
    """Writes every collected test to a file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._cases: list[Case] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:  # its tests are unknown, so the module itself never gets a result
            self._cases.append(Case(report.nodeid, shard_of(report.nodeid)))

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        for item in session.items:
            shard, matrix = shard_of_item(item), item.get_closest_marker("matrix")
            sample = matrix.kwargs["sample"] if matrix and shard > CI_SHARD else 0
            self._cases.append(Case(item.nodeid, shard, sample))
        self._file.write_bytes(msgspec.json.encode(self._cases))


class _Recorder:
    """Appends the results to a file. A skipped or interrupted test gets none."""

    def __init__(self, config: pytest.Config) -> None:
        self._project = config.rootpath
        self._file = config.option.results
        self._commit = config.option.commit
        self._seconds: defaultdict[str, float] = defaultdict(float)
        self._called: set[str] = set()
        self._unsaved: list[Result] = []
        self._saved_at = 0.0

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        test = report.nodeid
        self._seconds[test] += report.duration
        if report.when == "call" and report.passed:
            self._called.add(test)
        # A failure does not wait for the teardown, which may be interrupted.
        if report.failed or (report.when == "teardown" and test in self._called):
            seconds = round(self._seconds[test], 2)
            self._unsaved.append(Result(test, not report.failed, self._commit, seconds))
            if report.failed or time.monotonic() > self._saved_at + _SAVE_INTERVAL_S:
                self._save()

    def pytest_sessionfinish(self) -> None:
        self._save()

    def _save(self) -> None:
        """Append the new results, or end the job if the checkout no longer matches its commit."""
        results, self._unsaved = self._unsaved, []
        if not results:
            return
        try:
            if find_commit(self._project, "--untracked-files=no") != self._commit:
                raise UnusableResultsError(f"{self._commit} is no longer checked out")
            append_results(self._file, results)
        except (UnusableResultsError, OSError) as problem:
            pytest.exit(f"the last results were not kept: {problem}")
        self._saved_at = time.monotonic()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--list-cases", type=Path, help="write the collected tests to this file")
    parser.addoption("--due", type=Path, help="run only the tests in this JSON list")
    parser.addoption("--results", type=Path, help="append the results to this file")
    parser.addoption("--commit", help="the commit that is being tested")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.list_cases:
        config.pluginmanager.register(_Lister(config.option.list_cases))
    elif not hasattr(config, "workerinput"):  # workers send their reports to this process
        config.pluginmanager.register(_Recorder(config))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.due:
        due = msgspec.json.decode(config.option.due.read_bytes(), type=set[str])
        items[:] = [each for each in items if each.nodeid in due]
