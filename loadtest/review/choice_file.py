"""Writes the choice as a topology file, so that it can be measured, drilled and started."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final

from coordinator.runtime.atomic_files import write_atomically
from deploy.topology.rules import broken
from deploy.topology.toml_file import topology_toml
from loadtest.review.combinations import for_drills, name_file
from loadtest.review.completion import with_borrowed
from loadtest.review.decision import Decision
from loadtest.review.store import RESULTS
from loadtest.review.summary import Origin, Review

FOLDER: Final = "choice"
_HEADER: Final = b"# The choice of a design review. docs/topology.md describes every key.\n\n"


def find_path(decision: Decision) -> Path | None:
    """Return the file's path in the review's directory; None without a choice that can run.

    Each choice has its own name, so that the runs of an earlier one stay in use.
    """
    choice = decision.candidates[decision.subject]
    if not decision.chosen or any(broken(for_drills(choice.topology))):
        return None
    name = decision.subject
    if choice.purchases:
        name = name_file(decision.old_system, choice.purchases)
    return Path(FOLDER, f"{name}.toml")


def write(decision: Decision, folder: Path) -> None:
    """Write the file, if there is one, in a review's directory. Raises `OSError`."""
    if path := find_path(decision):
        choice = decision.candidates[decision.subject]
        topology = for_drills(choice.topology) if choice.purchases else choice.topology
        (folder / FOLDER).mkdir(exist_ok=True)
        write_atomically(folder / path, _HEADER + topology_toml(topology))


def format_command(review: Review, decision: Decision, folder: Path) -> str:
    """Return the command that measures the choice; "" if there is none, or the user has done so."""
    choice = decision.candidates[decision.subject]
    origins = with_borrowed(review, decision.subject, choice.topology).origins
    is_measured = not choice.borrowed and set(origins.values()) == {Origin.OWN}
    if is_measured or not (path := find_path(decision)):
        return ""
    words = ["kessai", "review", str(folder / path), "--out", str(folder)]
    if not (folder / RESULTS).exists():  # otherwise these would replace the stored settings
        words += ["--no-attribution", "--quick"]
    return shlex.join(words)
