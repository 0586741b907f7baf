"""Checks of single keys in a drill file, beyond their types."""

from collections.abc import Sequence
from typing import Any

import msgspec

from deploy.inputs.problems import Problems
from deploy.inputs.values import closest, did_you_mean


def correct_misspelt_keys(raw: dict[str, Any], known: Sequence[str], problems: Problems) -> None:
    """Report each top-level key that resembles a known one, and check its value as that one's."""
    for key in [key for key in raw if key not in known]:
        meant = "thresholds" if key == "limits" else closest(key, known)
        if meant:
            problems.add(f"unknown key {key!r} (did you mean {meant!r}?)")
            raw.setdefault(meant, raw.pop(key))


def check_non_negative(table: msgspec.Struct, keys: Sequence[str]) -> None:
    """Raise `ValueError` if one of the drill settings named in `keys` is negative."""
    problems = Problems()
    for key in keys:
        value = getattr(table, key, None)
        if isinstance(value, int | float) and value < 0:
            problems.add(f"{key}: expected at least 0, not {value:g}")
    problems.raise_if_any()


def check_choice(key: str, value: str, choices: Sequence[str]) -> None:
    """Raise `ValueError` if a drill setting's value is not one of `choices`."""
    if value not in choices:
        raise ValueError(
            f"{key}: expected one of {', '.join(choices)}{did_you_mean(value, choices)}"
        )
