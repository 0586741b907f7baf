"""Run the long tests: those marked `soak`, simulations, and property tests of the protocol.

Simulations run plain, with acquirers and with retention. By default, alternates between these kinds
with random seeds until the time limit, and stops at the first failure. `--ci`, `--release` and
`--all` run a fixed list to its end. Each failure is printed with the command that reproduces it.
"""

import argparse
import itertools
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import pytest

from deploy.signals import interrupt_on_signals
from tests import soak_results
from tests.soak_results import Case, Result, UnusableResultsError
from tests.soak_shards import CI_SHARD, SHARDS

PROJECT: Final = Path(__file__).resolve().parents[1]
_PYTEST: Final = (sys.executable, "-m", "pytest")
_SERIAL: Final = ("-n", "0")
_SIMULATED: Final = "tests/loadtest/verification/simulator"
_PASSED: Final = re.compile(r"(\d+) passed")
_NOT_PASSED: Final = re.compile(r"^(?:FAILED|ERROR) \S+\.py\b.*", re.MULTILINE)
_PROGRESS: Final = ("-p", "tests.soak_progress", "-o", "console_output_style=classic")
_RECORDER: Final = ("-p", "tests.soak_recorder")

FIXED_SEED: Final = 1


class Job(NamedTuple):
    """A command, with a label for the summary. `runs` is its size if it is not a pytest run.

    The jobs `beside` it run one after another at a low priority, in the time that it leaves idle.
    """

    label: str
    command: tuple[str, ...]
    runs: int = 0
    beside: tuple[Job, ...] = ()
    may_be_empty: bool = False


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
        yield Job("property tests", ("env", "KESSAI_WALK=100", *_PYTEST, "-n", "2", *tests))


def _seeded_jobs(first: int) -> tuple[Iterator[Job], ...]:
    """Return an endless series of jobs for each kind of randomised test."""
    return (
        simulations(first, 40),
        simulations(first, 20, "--acquirers"),
        simulations(first, 10, "--retention"),
        property_tests(first),
    )


def long_tests(
    seed: int, *selection: str, workers: tuple[str, ...] = _SERIAL, marks: str = "soak"
) -> Job:
    """Return a job that runs the tests which `marks` and the pytest arguments `selection` name."""
    options = ("-m", marks, "--continue-on-collection-errors", f"--hypothesis-seed={seed}")
    return Job("long tests", (*_PYTEST, *_PROGRESS, *workers, *options, *selection))


def _workers_of(number: int) -> tuple[str, ...]:
    return ("-n", str(SHARDS[number].workers), "--dist", "loadfile", "--no-loadscope-reorder")


def shard_jobs(numbers: Sequence[int], *options: str) -> Iterator[Job]:
    """Yield the jobs that run the tests of these shards. `options` go to pytest."""
    plugin = ("-p", "tests.soak_shards", *options)
    others = {number: f"--shard={number}" for number in numbers if number != CI_SHARD}
    # Shards share a job where they can, so that fewer workers stand idle at the end of one.
    for workers in sorted(set(map(_workers_of, others))):
        shards = [option for number, option in others.items() if _workers_of(number) == workers]
        job = long_tests(FIXED_SEED, *plugin, *shards, workers=workers, marks="soak and not alone")
        yield job._replace(may_be_empty=True)
    if others:
        job = long_tests(FIXED_SEED, *plugin, *others.values(), marks="soak and alone")
        yield job._replace(may_be_empty=True)
    if CI_SHARD in numbers:
        own = (*plugin, f"--shard={CI_SHARD}")
        # What runs in virtual time can wait for the processor, unlike a test with real servers.
        simulated = long_tests(FIXED_SEED, *own, _SIMULATED, workers=("-n2", "--dist=worksteal"))
        real = long_tests(FIXED_SEED, *own, f"--ignore={_SIMULATED}", workers=_workers_of(CI_SHARD))
        yield real._replace(beside=(simulated,))


def fixed_jobs(numbers: Sequence[int]) -> list[Job]:
    """Return the jobs of these shards with every case, and for CI's shard also the seeded jobs."""
    jobs = list(shard_jobs(numbers))
    if CI_SHARD in numbers:
        # The simulator's tests run the lower seeds, and those with retention.
        seeded = simulations(11, 30), simulations(2, 19, "--acquirers"), property_tests(FIXED_SEED)
        jobs[-1] = jobs[-1]._replace(beside=(*map(next, seeded), *jobs[-1].beside))
    return jobs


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


_running: Final[set[subprocess.Popen[str]]] = set()


def _run(job: Job, began: float, *prefix: str) -> tuple[Job, int, str]:
    """Run a job, print its output as it comes, and return it with its exit status and output."""
    print(f"{(time.monotonic() - began) / 60:5.1f} min  {shlex.join(job.command)}", flush=True)
    lines = []
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "replace"}
    with subprocess.Popen([*prefix, *job.command], cwd=PROJECT, process_group=0, **pipes) as child:
        _running.add(child)
        try:
            for line in child.stdout:
                print(line, end="", flush=True)
                lines.append(line)
        except KeyboardInterrupt:
            # Only the tests' fixtures can remove their containers, mounts and control groups.
            print("Waiting for the tests to clean up; interrupt again to kill them", flush=True)
            for each in list(_running):
                with suppress(ProcessLookupError):
                    os.killpg(each.pid, signal.SIGINT)
            child.communicate()
            raise
        finally:
            _running.discard(child)
    return job, child.returncode, "".join(lines)


def _run_each(jobs: Iterable[Job], began: float) -> Iterator[tuple[Job, int, str]]:
    """Run each job with those beside it, and yield their results once all of them have ended."""
    for job in jobs:
        with ThreadPool(1) as thread:  # after Ctrl-C, an executor would wait for its job
            beside = [thread.apply_async(_run, (each, began, "nice")) for each in job.beside]
            yield from [_run(job, began), *(each.get() for each in beside)]


def run_jobs(jobs: Iterable[Job], *, stop_at_failure: bool) -> int:
    """Run the jobs and print a summary. Return 1 if one failed or nothing passed, otherwise 0."""
    began = time.monotonic()
    passed: Counter[str] = Counter()
    failures: list[str] = []
    for job, status, output in _run_each(jobs, began):
        if status and not (job.may_be_empty and status == pytest.ExitCode.NO_TESTS_COLLECTED):
            print(f"\nFAILED; reproduce with: {shlex.join(job.command)}", flush=True)
            failures.append(f"exit status {status}: {shlex.join(job.command)}")
            failures += _NOT_PASSED.findall(output)
            if stop_at_failure:
                break
        else:
            counts = _PASSED.findall(output)
            passed[job.label] += job.runs or (int(counts[-1]) if counts else 0)
    print(f"{(time.monotonic() - began) / 60:5.1f} min  in all")
    if failures:
        print("These did not pass:", *failures, sep="\n")
        return 1
    if not passed.total():
        print("FAILED: no test ran")
        return 1
    print("no failures in", ", ".join(f"{count:,} {label}" for label, count in passed.items()))
    print(f"{passed.total()} passed, 0 failed")
    return 0


def run_release(file: Path, again: Sequence[str], numbers: Sequence[int]) -> int:
    """Run the tests that lack a result in `file`. Return 0 only if every test has passed.

    It covers only the shards `numbers`, and with CI's shard also the tests of `kessai test`.
    """
    began = time.monotonic()
    os.environ.pop("PYTEST_ADDOPTS", None)  # it could hide tests
    commit = soak_results.find_commit(PROJECT)
    results = soak_results.read_results(file)
    print("Collecting the tests", flush=True)
    cases = soak_results.draw_sample(_collect(), results, commit)
    for start in again:
        if not any(each.test.startswith(start) for each in cases):
            raise UnusableResultsError(f"no test's id starts with {start}")
    outdated = [
        Result(test, None, commit)
        for test, result in soak_results.find_standing(results).items()
        if test.startswith(tuple(again)) and result.commit != commit
    ]
    file.parent.mkdir(parents=True, exist_ok=True)
    soak_results.append_results(file, outdated)
    cases = [each for each in cases if (each.shard or CI_SHARD) in numbers]
    due = soak_results.list_due(cases, [*results, *outdated], commit)
    start = "Continuing" if results else "Starting"
    print(f"{start} {file}: {len(due)} of {len(cases)} tests are left to run, at {commit}")
    with tempfile.NamedTemporaryFile() as listing, suppress(KeyboardInterrupt):
        Path(listing.name).write_bytes(msgspec.json.encode(due))
        options = (*_RECORDER, f"--due={listing.name}", f"--results={file}", f"--commit={commit}")
        jobs = list(shard_jobs(numbers, *options))
        if CI_SHARD in numbers:
            workers = _workers_of(CI_SHARD)
            jobs.append(long_tests(FIXED_SEED, *options, workers=workers, marks="not soak"))
        list(_run_each(jobs, began))
    print(f"{(time.monotonic() - began) / 60:5.1f} min  in all")
    has_passed, report = soak_results.summarise(cases, soak_results.read_results(file))
    print(report)
    if not has_passed:
        print("The same command continues the run. To try one test: ./kessai test -n0 -m '' ID")
    return 0 if has_passed else 1


def _collect() -> list[Case]:
    """Return every test of the project."""
    with tempfile.NamedTemporaryFile() as listing:
        options = (*_RECORDER, f"--list-cases={listing.name}", "--collect-only", "-m", "")
        done = subprocess.run([*_PYTEST, *options], cwd=PROJECT, capture_output=True, text=True)
        if done.returncode not in (0, pytest.ExitCode.NO_TESTS_COLLECTED):
            errors = done.stdout[done.stdout.find("\n=") + 1 :]  # after the list of tests
            raise UnusableResultsError(f"the tests cannot be collected:\n{errors}{done.stderr}")
        return msgspec.json.decode(listing.read(), type=list[Case])


@interrupt_on_signals()
def main() -> int:
    """Run the soak test jobs that the command line selects, and return the exit status."""
    shards = "".join(f"\n{number:4}  {shard.title}" for number, shard in SHARDS.items())
    parser = argparse.ArgumentParser(
        prog="kessai soak",
        description=__doc__,
        epilog=f"shards:{shards}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--minutes", type=float, default=20.0, help="start no job after this time (default: 20)"
    )
    mode.add_argument("--ci", action="store_true", help="run CI's selection, with fixed seeds")
    mode.add_argument(
        "--release",
        type=Path,
        metavar="FILE",
        help="run every test function, with a sample of the large matrices; keep the results in"
        " FILE, outside the repository, and resume from them",
    )
    mode.add_argument("--all", action="store_true", help="run every case of every soak test once")
    parser.add_argument(
        "--shard",
        type=int,
        choices=SHARDS,
        action="append",
        metavar="N",
        help="with --all or --release: run only this shard; repeat it for several",
    )
    parser.add_argument(
        "--again",
        nargs="+",
        default=[],
        metavar="PATH",
        help="with --release: run the tests in these paths again, if they ran on another commit",
    )
    options = parser.parse_args()
    if options.shard and not (options.all or options.release):
        parser.error("--shard needs --all or --release")
    if options.again and not options.release:
        parser.error("--again needs --release")
    numbers = sorted(set(options.shard or SHARDS))
    if options.release:
        # The launcher has changed to the project's directory.
        file = (PROJECT / options.release).resolve()
        if file.is_relative_to(PROJECT):
            parser.error(f"--release needs a file outside the repository, not {file}")
        try:
            return run_release(file, options.again, numbers)
        except (UnusableResultsError, OSError) as problem:
            parser.exit(2, f"kessai soak: {problem}\n")
    if options.ci or options.all:
        return run_jobs(fixed_jobs([CI_SHARD] if options.ci else numbers), stop_at_failure=False)
    return run_jobs(random_jobs(options.minutes), stop_at_failure=True)


if __name__ == "__main__":
    sys.exit(main())
