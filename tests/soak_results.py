"""Keeps the results of a release's test run in a file, so that the run can be resumed.

The file has one JSON object per line. This module is also the pytest plugin that, with `--results`,
samples the matrices, leaves out the tests that have a result, and appends new results.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import msgspec
import pytest

from tests.soak_shards import SHARDS, shard_of_item


class Result(msgspec.Struct, frozen=True):
    """One run of one test. `seconds` includes its fixtures."""

    test: str
    has_passed: bool
    commit: str
    seconds: float


class UnusableResultsError(Exception):
    """The results cannot be read, or cannot be attributed to a commit."""


def find_commit(project: Path) -> str:
    """Return the commit that is checked out, provided that no file differs from it."""

    def git(*words: str) -> str:
        done = subprocess.run(["git", *words], cwd=project, capture_output=True, text=True)
        if done.returncode:
            raise UnusableResultsError(f"cannot find the commit: {done.stderr.strip()}")
        return done.stdout.rstrip()

    if changed := git("status", "--porcelain"):
        raise UnusableResultsError(f"a result belongs to a commit, so commit these:\n{changed}")
    return git("rev-parse", "--short=8", "HEAD")


def read_results(file: Path) -> list[Result]:
    """Return the results in the order of their runs. A missing file has none."""
    results = []
    lines = file.read_text(errors="replace").splitlines() if file.exists() else []
    for number, line in enumerate(lines, 1):
        try:
            results.append(msgspec.json.decode(line, type=Result))
        except msgspec.DecodeError:
            raise UnusableResultsError(f"{file}:{number} is not a test's result") from None
    return results


def find_valid(results: Iterable[Result], commit: str, again: Sequence[str]) -> dict[str, Result]:
    """Return each test's last result, unless it is from an earlier commit and `again` names it."""
    last = {each.test: each for each in results}
    return {
        test: result
        for test, result in last.items()
        if result.commit == commit or not test.startswith(tuple(again))
    }


def summarise(
    shards: Mapping[str, int], results: Sequence[Result], valid: Mapping[str, Result]
) -> tuple[bool, str]:
    """Return whether every test in `shards` has passed, and a report. Shard 0 is `kessai test`."""
    passed = [valid[test] for test in shards if test in valid and valid[test].has_passed]
    failed = [valid[test] for test in shards if test in valid and not valid[test].has_passed]
    missing = Counter(test.partition("::")[0] for test in shards if test not in valid)
    lines = ["shard  passed  of tests  minutes  commits"]
    for shard, size in sorted(Counter(shards.values()).items()):
        own = [each for each in (*passed, *failed) if shards[each.test] == shard]
        count, minutes = sum(r.has_passed for r in own), sum(r.seconds for r in own) / 60
        commits = ", ".join(f"{c} ({n})" for c, n in Counter(r.commit for r in own).most_common())
        lines.append(f"{shard or 'test':>5} {count:7} {size:9} {minutes:8.1f}  {commits}")
    now_passing = {each.test for each in passed}
    earlier = [each for each in results if not each.has_passed and each.test in now_passing]
    lines += [f"passed after failing at {each.commit}: {each.test}" for each in earlier]
    lines += [f"never ran: {count} in {file}" for file, count in sorted(missing.items())]
    lines += [f"failed at {each.commit}: {each.test}" for each in failed]
    lines.append(f"{len(passed)} passed, {len(failed)} failed, {missing.total()} never ran")
    return bool(passed) and len(passed) == len(shards), "\n".join(lines)


def _sample(items: Sequence[pytest.Item], seed: str) -> list[pytest.Item]:
    """Keep all tests but the cases of each matrix beyond its sample, which is drawn per shard."""
    matrices: defaultdict[tuple[str, int, int], list[str]] = defaultdict(list)
    for item in items:
        mark = item.get_closest_marker("matrix")
        if mark and (shard := shard_of_item(item)) > min(SHARDS):
            function = item.nodeid.partition("[")[0]
            matrices[function, shard, mark.kwargs["sample"]].append(item.nodeid)
    left_out = set()
    for (_, _, size), cases in matrices.items():
        cases.sort(key=lambda case: hashlib.sha256(f"{seed}{case}".encode()).digest())
        left_out.update(cases[size:])
    return [each for each in items if each.nodeid not in left_out]


class _Recorder:
    """Appends a result as soon as it is known. A skipped or interrupted test gets none."""

    def __init__(self, file: Path, commit: str) -> None:
        self._file = file
        self._commit = commit
        self._reports: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports[report.nodeid].append(report)
        if report.when in ("setup", "call"):  # xdist reports a crashed worker with another phase
            return
        reports = self._reports.pop(report.nodeid)
        has_passed = all(each.passed for each in reports)
        if has_passed or any(each.failed for each in reports):
            seconds = round(sum(each.duration for each in reports), 2)
            result = Result(report.nodeid, has_passed, self._commit, seconds)
            with self._file.open("ab") as lines:
                lines.write(msgspec.json.encode(result) + b"\n")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, help="the file of a release's test results")
    parser.addoption("--commit", help="the commit that is being tested")
    parser.addoption("--again", action="append", default=[], help="as for `kessai soak`")
    parser.addoption("--list-shards", type=Path, help="write the shard of each test to this file")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # workers send their reports to this process
        config.pluginmanager.register(_Recorder(config.option.results, config.option.commit))


@pytest.hookimpl(tryfirst=True)  # a sample must not depend on the selection of one job
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    options = config.option
    results = read_results(options.results)
    # The first commit is the seed, so a resumed run keeps its sample, and a new run draws another.
    items[:] = _sample(items, results[0].commit if results else options.commit)
    if options.list_shards:
        options.list_shards.write_text(json.dumps({i.nodeid: shard_of_item(i) for i in items}))
    valid = find_valid(results, options.commit, options.again)
    # A test that has failed gets no second chance until something has changed.
    done = {test for test, r in valid.items() if r.has_passed or r.commit == options.commit}
    items[:] = [each for each in items if each.nodeid not in done]
