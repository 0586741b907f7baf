"""Keeps the results of a release's test run in a file, and decides from it what is left to run.

The file has one JSON object per line, and is only appended to.
"""

import hashlib
import os
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

_LINE_START: Final = b'{"test":'
_MOST_FILES: Final = 30  # more would push the failures off the screen


class Case(msgspec.Struct, frozen=True):
    """A collected test. Shard 0 is `kessai test`, and `sample` is 0 unless it is in a matrix."""

    test: str
    shard: int
    sample: int = 0


class Result(msgspec.Struct, frozen=True):
    """One run of one test, with its fixtures. `has_passed` is None for a request to run again."""

    test: str
    has_passed: bool | None
    commit: str
    seconds: float = 0.0


class UnusableResultsError(Exception):
    """The results cannot be read, or cannot be attributed to a commit."""


def find_commit(project: Path, *status_options: str) -> str:
    """Return the commit that is checked out, provided that `git status` lists no file."""

    def git(*words: str) -> str:
        command = ["git", "--no-optional-locks", *words]
        done = subprocess.run(command, cwd=project, capture_output=True, text=True)
        if done.returncode:
            raise UnusableResultsError(f"cannot find the commit: {done.stderr.strip()}")
        return done.stdout.rstrip()

    if changed := git("status", "--porcelain", *status_options):
        raise UnusableResultsError(f"a result belongs to a commit, so commit these:\n{changed}")
    return git("rev-parse", "--short=8", "HEAD")


def read_results(file: Path) -> list[Result]:
    """Return the results in the order of their runs. A missing file has none.

    It removes a last result that was cut short, as by a full disk.
    """
    content = file.read_bytes() if file.exists() else b""
    *lines, rest = content.split(b"\n")
    is_cut = bool(rest) and _LINE_START.startswith(rest[: len(_LINE_START)])
    if rest and not is_cut:
        lines.append(rest)
    results = []
    for number, line in enumerate(lines, 1):
        try:
            results.append(msgspec.json.decode(line, type=Result))
        except msgspec.DecodeError, UnicodeDecodeError:
            raise UnusableResultsError(f"{file}:{number} is not a test's result") from None
    if is_cut:
        os.truncate(file, len(content) - len(rest))
    return results


def append_results(file: Path, results: Iterable[Result]) -> None:
    """Append the results in one write, because jobs that run side by side share the file."""
    with file.open("ab") as lines:
        lines.write(msgspec.json.Encoder().encode_lines(results))


def find_standing(results: Iterable[Result]) -> dict[str, Result]:
    """Return each test's last result. Nothing on the same commit overturns a failure."""
    failures: dict[tuple[str, str], Result] = {}
    standing = {}
    for result in results:
        if result.has_passed is False:
            failures[result.test, result.commit] = result
        standing[result.test] = failures.get((result.test, result.commit), result)
    return {test: each for test, each in standing.items() if each.has_passed is not None}


def draw_sample(cases: Sequence[Case], results: Sequence[Result], commit: str) -> list[Case]:
    """Leave out each matrix's cases beyond its sample for each shard, unless they have a result.

    The seed is the run's first commit, so a resumed run keeps its sample.
    """
    seed = results[0].commit if results else commit
    matrices: defaultdict[tuple[str, int, int], list[str]] = defaultdict(list)
    for case in cases:
        if case.sample:
            matrices[case.test.partition("[")[0], case.shard, case.sample].append(case.test)
    left_out = set()
    for (_, _, size), tests in matrices.items():
        tests.sort(key=lambda test: hashlib.sha256(f"{seed}{test}".encode()).digest())
        left_out.update(tests[size:])
    left_out -= {each.test for each in results}
    return [each for each in cases if each.test not in left_out]


def list_due(cases: Iterable[Case], results: Iterable[Result], commit: str) -> list[str]:
    """Return the tests that have no result, or that failed on another commit."""
    standing = find_standing(results).values()
    done = {each.test for each in standing if each.has_passed or each.commit == commit}
    return [each.test for each in cases if each.test not in done]


def summarise(cases: Sequence[Case], results: Sequence[Result]) -> tuple[bool, str]:
    """Return whether there are cases and all of them have passed, and a report."""
    standing = find_standing(results)
    shards = {each.test: each.shard for each in cases}
    known = [standing[test] for test in shards if test in standing]
    passed = {each.test for each in known if each.has_passed}
    failed = [each for each in known if not each.has_passed]
    missing = [test for test in shards if test not in standing]
    lines = []
    for shard, size in sorted(Counter(shards.values()).items()):
        own = [each for each in known if shards[each.test] == shard]
        count, minutes = sum(r.test in passed for r in own), sum(r.seconds for r in own) / 60
        commits = ", ".join(f"{c} ({n})" for c, n in Counter(r.commit for r in own).most_common())
        lines.append(f"{shard or 'quick':>5} {count:7} {size:9} {minutes:8.1f}  {commits}".rstrip())
    earlier = {(r.commit, r.test) for r in results if r.has_passed is False and r.test in passed}
    files = Counter(test.partition("::")[0] for test in missing)
    if len(files) > _MOST_FILES:
        files = Counter({f"{len(files)} files": len(missing)})
    report = [
        *(f"never ran: {count} in {file}" for file, count in sorted(files.items())),
        *(f"passed after failing at {commit}: {test}" for commit, test in sorted(earlier)),
        *(f"failed at {each.commit}: {each.test}" for each in failed),
        "shard  passed  of tests  minutes  commits",
        *lines,
        f"{len(passed)} passed, {len(failed)} failed, {len(missing)} never ran",
    ]
    return bool(passed) and len(passed) == len(shards), "\n".join(report)
