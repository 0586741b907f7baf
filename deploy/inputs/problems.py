"""Gathers the errors of one input, so that the user can correct them all at once."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from deploy.inputs.values import InputError

MAX_LISTED: Final = 50
"""A generated file can repeat one mistake in each of thousands of tables."""


class MultipleInputError(InputError):
    """Several errors of one input. The message has one on each line."""

    def __init__(self, problems: Sequence[ValueError]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = tuple(problems)


def split(problem: ValueError) -> tuple[ValueError, ...]:
    """Return the single errors that `problem` stands for."""
    return problem.problems if isinstance(problem, MultipleInputError) else (problem,)


def combine(problems: Iterable[ValueError]) -> ValueError:
    """Return one error that stands for `problems`, of which there must be at least one.

    It may be one of them, so do not raise it from one of them: it would be its own cause.
    """
    singles = (single for problem in problems for single in split(problem))
    distinct = list({str(single): single for single in singles}.values())
    if len(distinct) > MAX_LISTED:
        distinct[MAX_LISTED:] = [InputError("there are more errors, which are not listed")]
    return distinct[0] if len(distinct) == 1 else MultipleInputError(distinct)


class Problems:
    """The errors of checks that do not depend on each other."""

    def __init__(self) -> None:
        self._found: list[ValueError] = []

    def add(self, problem: ValueError | str) -> None:
        """Record an error, or its message."""
        self._found.append(InputError(problem) if isinstance(problem, str) else problem)

    @contextmanager
    def catching(self) -> Iterator[None]:
        """Record a `ValueError` in the block, and go on after the block."""
        try:
            yield
        except ValueError as problem:
            self.add(problem)

    def combined(self) -> ValueError:
        """Return the recorded errors, of which there must be at least one, as one."""
        return combine(self._found)

    def raise_if_any(self) -> None:
        """Raise the recorded errors as one."""
        if self._found:
            raise self.combined()
