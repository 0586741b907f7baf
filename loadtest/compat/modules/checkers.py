"""The first release's `loadtest.checkers.finding` and `loadtest.checkers.panel`."""

from collections.abc import Callable, Mapping
from typing import Final

from loadtest import checkers
from loadtest.checkers import Doubts, Finding, Verdict, compose
from loadtest.evidence.ledger import Evidence

__all__ = ["PANEL", "Checker", "Doubts", "Finding", "Verdict", "ask", "ask_all", "compose"]

Checker = Callable[[Evidence], Doubts]

_ORDER: Final = (
    "lost_approval",
    "double_effect",
    "wrong_replay",
    "stale_read",
    "conservation",
    "divergence",
)
_CURRENT: Final = checkers.checkers()
PANEL: Final = {name: (_CURRENT[name].question[0], _CURRENT[name].check) for name in _ORDER}


def ask(name: str, question: str, checker: Checker, evidence: Evidence) -> Finding:
    """Run one invariant checker on a run's evidence, and return the finding."""
    return checkers.ask(checkers.Checker(name, (question, question), ("", ""), checker), evidence)


def ask_all(checkers: Mapping[str, tuple[str, Checker]], evidence: Evidence) -> tuple[Finding, ...]:
    """Run the given invariant checkers on a run's evidence in order, and return the findings."""
    return tuple(ask(name, *entry, evidence) for name, entry in checkers.items())
