"""Writes the choice as a topology file, so that it can be measured, drilled and started."""

import shlex
from pathlib import Path
from typing import Final

from coordinator.runtime.atomic_files import write_atomically
from deploy.topology.rules import broken
from deploy.topology.toml_file import topology_toml
from loadtest.review.combinations import for_drills, name_file
from loadtest.review.completion import with_borrowed
from loadtest.review.decision import Decision
from loadtest.review.plan import Plan
from loadtest.review.summary import Origin, Review, left_out

FOLDER: Final = "choice"
_HEADER: Final = b"# The choice of a design review. docs/topology.md describes every key.\n\n"


def find_path(decision: Decision, folder: Path) -> Path | None:
    """Return the file's path within a review's directory; None without a choice that can run.

    A file with other content is never replaced: the user may have edited it, or measured it.
    """
    if not (content := _encode(decision)):
        return None
    choice, name = decision.candidates[decision.subject], decision.subject
    if choice.purchases:
        name = name_file(decision.old_system, choice.purchases)
    path, number = Path(FOLDER, f"{name}.toml"), 1
    while (folder / path).exists() and (folder / path).read_bytes() != content:
        number += 1
        path = Path(FOLDER, f"{name}-{number}.toml")
    return path


def write(decision: Decision, folder: Path) -> Path | None:
    """Write the file, if there is one, and return its path within `folder`. Raises `OSError`."""
    if path := find_path(decision, folder):
        (folder / FOLDER).mkdir(exist_ok=True)
        write_atomically(folder / path, _encode(decision))
    return path


def format_command(review: Review, decision: Decision, folder: Path, stored: Plan) -> str:
    """Return the command that measures the choice; "" if there is none, or the user has done so.

    It changes only those `stored` settings that would keep this review from using the runs.
    """
    choice = decision.candidates[decision.subject]
    origins = with_borrowed(review, decision.subject, choice.topology).origins
    is_measured = not choice.borrowed and set(origins.values()) == {Origin.OWN}
    if is_measured or not (path := find_path(decision, folder)):
        return ""
    words = ["kessai", "review", str(folder / path), "--out", str(folder)]
    if not stored.topologies:
        words += ["--no-attribution", "--quick"]
    elif review.published_rtt_ms is not None:
        if left_out(stored):
            words += ["--scenario", "all", "--all-failures"]
        if stored.rtt_ms not in (None, choice.topology.rtt_ms):
            words += ["--rtt-ms", f"{choice.topology.rtt_ms:g}"]
        if (stored.rate, stored.latency_rate) != (review.rate, review.latency_rate):
            words += ["--rate", f"{review.rate:g}", "--latency-rate", f"{review.latency_rate:g}"]
    return shlex.join(words)


def _encode(decision: Decision) -> bytes:
    """Return the file's content; none without a choice that can run."""
    choice = decision.candidates[decision.subject]
    topology = for_drills(choice.topology) if choice.purchases else choice.topology
    if not decision.chosen or any(broken(topology)):
        return b""
    return _HEADER + topology_toml(topology)
