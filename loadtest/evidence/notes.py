"""What a result must say about how the user's own code was run. It decides nothing."""

from typing import Final

from loadtest.client.history import History

SCENARIO_NOTE: Final = "note: "
"""Starts the name of a `Mark` that has a remark about a scenario or a system file."""


def list_scenario_notes(history: History) -> tuple[str, ...]:
    """Return each remark once, as several processes may have made it."""
    names = (mark.name for mark in history.marks if mark.name.startswith(SCENARIO_NOTE))
    return tuple(sorted({name.removeprefix(SCENARIO_NOTE) for name in names}))
