"""Runs Spin, which turns the model into a C program, so a C compiler (gcc) is needed, too."""

import os
import re
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.local.tools.spin import find as find
from deploy.local.tools.spin import version as version
from deploy.local.tools.tool import ToolMissing
from loadtest.verification.model.instances import Instance


def compiler() -> str:
    """Return the path of the C compiler that builds Spin's verifier. Raises `ToolMissing`."""
    found = shutil.which("gcc")
    if found is None:
        raise ToolMissing("Spin needs gcc to compile the model; install gcc")
    return found


MODEL: Final = Path(__file__).with_name("protocol.pml")

MEMORY_MB: Final = 3500
TIMEOUT_S: Final = 1800.0
_MAX_DEPTH: Final = 1_000_000
"""Maximum search depth. A search that reaches it is reported as incomplete."""

# Only assertions matter, and every step is of one process: there is nothing to reduce.
_OPTIONS: Final = ("-w", "-DSAFETY", "-DNOREDUCE", f"-DMEMLIM={MEMORY_MB}")
_CUT_SHORT: Final = (
    "Search not completed",
    "max search depth too small",
    "out of memory",
    "reached -DMEMLIM bound",
    "hash table is full",
)


class SpinFailed(RuntimeError):
    """Spin or the C compiler failed; the message includes the end of its output."""


@dataclass(frozen=True, slots=True)
class SpinResult:
    """The result and statistics of one Spin search.

    `violated` names the failed assertion ("" if none) and `trail` is its counterexample. `complete`
    means that the search visited every state or stopped at a violation.
    """

    states: int
    transitions: int
    depth: int
    memory_mb: float
    seconds: float
    complete: bool
    violated: str
    witnesses: tuple[str, ...]
    trail: tuple[str, ...] = ()


def explore(instance: Instance, spin: Path, *bugs: str) -> SpinResult:
    """Model-check one cluster configuration with Spin, stopping at the first violation.

    `bugs` names the macros that enable deliberate bugs.
    Takes seconds to minutes and up to `MEMORY_MB`. Raises `SpinFailed`, `ToolMissing`.
    """
    # Mutants fail early, so compile time dominates search time.
    effort = "-O0" if bugs else "-O1"
    with tempfile.TemporaryDirectory(prefix="kessai-model-") as folder:
        work = Path(folder)
        _run_tool([str(spin), "-a", *instance.definitions(*bugs), str(MODEL)], work)
        _run_tool([compiler(), effort, *_OPTIONS, "-o", "pan", "pan.c"], work)
        began = time.monotonic()
        output = _run_tool([str(work / "pan"), "-E", "-n", f"-m{_MAX_DEPTH}"], work)
        found = parse(output, time.monotonic() - began)
        if not found.violated:
            return found
        replay = _run_tool([str(work / "pan"), "-r", "-S", f"{MODEL.name}.trail"], work)
        return parse(output, found.seconds, trail(replay))


def parse(output: str, seconds: float, trail: tuple[str, ...] = ()) -> SpinResult:
    """Parse the verifier's output. Raises `SpinFailed` if statistics are missing."""
    numbers = {  # large counts are printed like 1.6226953e+08
        "states": r"^\s*([\d.e+]+) states, stored",
        "transitions": r"^\s*([\d.e+]+) transitions",
        "depth": r"depth reached (\d+)",
        "errors": r"errors: (\d+)",
        "memory": r"^\s*([\d.]+)\s+total actual memory usage",
    }
    found: dict[str, str] = {}
    for name, pattern in numbers.items():
        match = re.search(pattern, output, re.MULTILINE)
        if match is None:
            raise SpinFailed(f"the verifier did not report {name}: {_last_lines(output)}")
        found[name] = match.group(1)
    failed = re.search(r"assertion violated \(?(\w+)", output)
    if int(found["errors"]) and failed is None:
        raise SpinFailed(f"the verifier failed, but no assertion did: {_last_lines(output)}")
    violated = failed.group(1) if failed else ""
    return SpinResult(
        states=int(float(found["states"])),
        transitions=int(float(found["transitions"])),
        depth=int(found["depth"]),
        memory_mb=float(found["memory"]),
        seconds=seconds,
        complete=bool(violated) or not any(words in output for words in _CUT_SHORT),
        violated=violated,
        witnesses=tuple(re.findall(r"^witness: (.+)$", output, re.MULTILINE)),
        trail=trail,
    )


def trail(replay: str) -> tuple[str, ...]:
    """Turn Spin's replay of a counterexample into one sentence per step."""
    steps: list[str] = []
    for line in replay.splitlines():
        if line.startswith(("pan:", "spin:")):
            break
        if line.strip() and not line.startswith("witness: "):
            line = re.sub(r"\[(\d+)\]", lambda match: _format_log(match.group(1)), line)
            steps.append(
                re.sub(r"\{(\d+)\}", lambda match: _format_members(int(match.group(1))), line)
            )
    return tuple(steps)


def _format_log(digits: str) -> str:
    """Format a packed log as its entries' epochs. The model stores the first entry lowest."""
    return f"[{' '.join(reversed(digits.lstrip('0')))}]"


def _format_members(mask: int) -> str:
    """Format a bit mask of replicas as a set, such as `{R0 R2}`."""
    return "{" + " ".join(f"R{bit}" for bit in range(8) if mask >> bit & 1) + "}"


def _run_tool(command: list[str], work: Path) -> str:
    """Run Spin, the compiler or the verifier and return its output. Raises `SpinFailed`."""
    try:
        done = subprocess.run(
            command,
            cwd=work,
            env={**os.environ, "LC_ALL": "C"},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as problem:
        raise SpinFailed(f"{Path(command[0]).name}: {problem}") from problem
    if done.returncode != 0:
        raise SpinFailed(
            f"{Path(command[0]).name} exited with status {done.returncode}: "
            f"{_last_lines(done.stdout + done.stderr)}"
        )
    return done.stdout + done.stderr


def _last_lines(text: str) -> str:
    """Join the last five lines of a tool's output, for an error message."""
    return " / ".join(line.strip() for line in text.splitlines()[-5:] if line.strip())
