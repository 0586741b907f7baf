"""Run the long tests: those marked `soak`, simulations, and property tests of the protocol.

Simulations run plain, with acquirers and with retention. By default, alternates between these kinds
with random seeds until the time limit, and stops at the first failure. `--ci` and `--all` run a
fixed list to its end. Each failure is printed with the command that reproduces it.
"""

from __future__ import annotations

import argparse
import itertools
import random
import re
import shlex
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

PROJECT: Final = Path(__file__).resolve().parents[1]
_PYTEST: Final = (sys.executable, "-m", "pytest")
_TWO_WORKERS: Final = ("-n", "2", "--dist", "loadfile")
_PASSED: Final = re.compile(r"(\d+) passed")

FIXED_SEED: Final = 1

CI_PATHS: Final = (
    "tests/compatibility",
    "tests/coordinator",
    "tests/loadtest/simulator",
    "tests/node",
)
"""CI runs all soak tests in these folders, and elsewhere those marked `soak(ci=True)`.

They need no container and no idle machine.
"""


class Job(NamedTuple):
    """A command, with a label for the summary. `runs` is its size if it is not a pytest run."""

    label: str
    command: tuple[str, ...]
    runs: int = 0


def simulations(first: int, runs: int, *options: str) -> Iterator[Job]:
    """Yield simulator jobs of `runs` consecutive seeds each, from `first`."""
    label = " ".join(("simulation runs", *(f"with {each.lstrip('-')}" for each in options)))
    sim = [sys.executable, str(PROJECT / "kessai.py"), "sim", *options]
    for seed in itertools.count(first, runs):
        yield Job(label, (*sim, "--seeds", str(runs), "--from", str(seed)), runs)


def property_tests(first: int) -> Iterator[Job]:
    """Yield stateful property test jobs, each with a new seed."""
    for seed in itertools.count(first):
        tests = ("tests/node/replication/test_stateful.py", f"--hypothesis-seed={seed}")
        yield Job("property tests", ("env", "KESSAI_WALK=100", *_PYTEST, *_TWO_WORKERS, *tests))


def _seeded_jobs(first: int) -> tuple[Iterator[Job], ...]:
    """Return an endless series of jobs for each kind of randomised test."""
    return (
        simulations(first, 40),
        simulations(first, 20, "--acquirers"),
        simulations(first, 10, "--retention"),
        property_tests(first),
    )


def long_tests(seed: int, *paths: str) -> Job:
    """Return a job that runs the `soak` tests in `paths`.

    Outside `CI_PATHS` they run one at a time: many need an idle machine, some use the checkout's
    own clusters, and some compare the machine's mounts and interfaces before and after.
    """
    workers = _TWO_WORKERS if all(path.startswith(CI_PATHS) for path in paths) else ("-n", "0")
    selection = ("-m", "soak", f"--hypothesis-seed={seed}", *paths)
    return Job("long tests", (*_PYTEST, *workers, *selection))


def fixed_jobs(paths: Iterable[str]) -> list[Job]:
    """Return one job of each kind, with fixed seeds."""
    return [*map(next, _seeded_jobs(FIXED_SEED)), long_tests(FIXED_SEED, *paths)]


def ci_jobs() -> list[Job]:
    """Return the jobs that CI runs."""
    selection = ("-m", "soak(ci=True)", *(f"--ignore={path}" for path in CI_PATHS))
    marked = (*_PYTEST, *_TWO_WORKERS, *selection, f"--hypothesis-seed={FIXED_SEED}")
    return [*fixed_jobs(CI_PATHS), Job("long tests", marked)]


def random_jobs(minutes: float) -> Iterator[Job]:
    """Yield each kind of job in turn, with random seeds, until the time limit."""
    deadline = time.monotonic() + minutes * 60
    first = random.SystemRandom().randrange(10_000, 10_000_000)
    files = [
        str(path.relative_to(PROJECT))
        for path in sorted((PROJECT / "tests").rglob("test_*.py"))
        if re.search(r"mark\.soak|soak_except", path.read_text())
    ]
    by_file = (long_tests(seed, files[seed % len(files)]) for seed in itertools.count(first))
    for kind in itertools.cycle((by_file, *_seeded_jobs(first))):
        if time.monotonic() >= deadline:
            return
        yield next(kind)


def run_jobs(jobs: Iterable[Job], *, stop_at_failure: bool) -> int:
    """Run the jobs and print a summary. Return 1 if one failed or nothing passed, otherwise 0."""
    began = time.monotonic()
    passed: Counter[str] = Counter()
    failures = 0
    for job in jobs:
        command = shlex.join(job.command)
        print(f"{(time.monotonic() - began) / 60:5.1f} min  {command}", flush=True)
        done = subprocess.run(job.command, cwd=PROJECT, capture_output=True, text=True, check=False)
        if done.returncode:
            print(f"{done.stdout}{done.stderr}\nFAILED; reproduce with: {command}", flush=True)
            failures += 1
            if stop_at_failure:
                break
        else:
            counts = _PASSED.findall(done.stdout)
            passed[job.label] += job.runs or (int(counts[-1]) if counts else 0)
    if failures:
        return 1
    if not passed.total():
        print("FAILED: no test ran")
        return 1
    print("no failures in", ", ".join(f"{count:,} {label}" for label, count in passed.items()))
    print(f"{passed.total()} passed, 0 failed")
    return 0


def main() -> int:
    """Run the soak test jobs that the command line selects, and return the exit status."""
    parser = argparse.ArgumentParser(prog="kessai soak", description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--minutes", type=float, default=20.0, help="start no job after this time (default: 20)"
    )
    mode.add_argument("--ci", action="store_true", help="run CI's selection, with fixed seeds")
    mode.add_argument("--all", action="store_true", help="run every soak test once")
    options = parser.parse_args()
    if options.ci or options.all:
        return run_jobs(ci_jobs() if options.ci else fixed_jobs(("tests",)), stop_at_failure=False)
    return run_jobs(random_jobs(options.minutes), stop_at_failure=True)


if __name__ == "__main__":
    sys.exit(main())
