"""Run long tests until the time limit.

Alternates between tests marked `soak`, simulations with random seeds and stateful property tests of
the protocol. Prints a summary, or the first failure and the command that reproduces it.
"""

from __future__ import annotations

import argparse
import itertools
import random
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

PROJECT: Final = Path(__file__).resolve().parents[1]
_PYTEST: Final = (sys.executable, "-m", "pytest", "-n", "2", "--dist", "loadfile")
_PASSED: Final = re.compile(r"(\d+) passed")
_RUNS_PER_JOB: Final = 40


Job = tuple[str, tuple[str, ...]]
"""A label for the summary, and the command to run."""


def simulations(first: int) -> Iterator[Job]:
    """Yield simulator jobs for consecutive seeds from `first`."""
    kessai = (sys.executable, str(PROJECT / "kessai.py"), "sim", "--seeds", str(_RUNS_PER_JOB))
    for seed in itertools.count(first, _RUNS_PER_JOB):
        yield "simulation runs", (*kessai, "--from", str(seed))


def property_tests(first: int) -> Iterator[Job]:
    """Yield stateful property test jobs, each with a new seed."""
    for seed in itertools.count(first):
        tests = ("tests/node/replication/test_stateful.py", f"--hypothesis-seed={seed}")
        yield "property tests", ("env", "KESSAI_WALK=100", *_PYTEST, *tests)


def long_tests(first: int) -> Iterator[Job]:
    """Cycle through the files with `soak` tests, starting at an offset derived from `first`."""
    marked = [
        str(path.relative_to(PROJECT))
        for path in sorted((PROJECT / "tests").rglob("test_*.py"))
        if "mark.soak" in path.read_text()
    ]
    start = first % len(marked)
    for path in itertools.cycle(marked[start:] + marked[:start]):
        yield "long tests", (*_PYTEST, "-m", "soak", path)


def main() -> int:
    """Run jobs until one fails or time is up. The last job is allowed to finish."""
    parser = argparse.ArgumentParser(prog="kessai soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=20.0)
    minutes = parser.parse_args().minutes
    began = time.monotonic()
    first = random.SystemRandom().randrange(10_000, 10_000_000)
    covered: Counter[str] = Counter()
    kinds = long_tests(first), simulations(first), property_tests(first)
    for kind in itertools.cycle(kinds):
        if time.monotonic() - began >= minutes * 60:
            break
        covers, command = next(kind)
        print(f"{(time.monotonic() - began) / 60:5.1f} min  {' '.join(command)}", flush=True)
        done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, check=False)
        if done.returncode:
            print(
                f"{done.stdout}{done.stderr}\nFAILED; reproduce with: {' '.join(command)}",
                flush=True,
            )
            return 1
        passed = _PASSED.search(done.stdout)
        covered[covers] += int(passed.group(1)) if passed else _RUNS_PER_JOB
    summary = ", ".join(f"{number:,} {what}" for what, number in covered.items())
    print(f"no failures in {summary}")
    print(f"{sum(covered.values())} passed, 0 failed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
