"""How a command reports its verdict to CI: the exit status and the JUnit file."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, TypeVar

import click

from loadtest.cli.params import OutputFile
from loadtest.evidence.ruling import Ruling

_Command = TypeVar("_Command", bound=Callable[..., None])

NOT_RUN: Final = "not-run"
"""The ruling of a drill that has no verdict."""

EXIT_CODES: Final[Mapping[str, int]] = {
    Ruling.FAIL: 1,
    NOT_RUN: 3,
    Ruling.INCONCLUSIVE: 2,
    Ruling.PASS: 0,
}
"""By ruling, worst first."""


def junit_option(unfinished_xml: Callable[[click.Context], str]) -> Callable[[_Command], _Command]:
    """Build a `--junit` option that writes `unfinished_xml` to its file before anything can fail.

    CI therefore never reads an earlier run's result.
    """

    def reset(context: click.Context, _: click.Parameter, path: Path | None) -> Path | None:
        """Mark the JUnit file as not run."""
        if path and not context.resilient_parsing:
            path.write_text(unfinished_xml(context), encoding="utf-8")
        return path

    return click.option(
        "--junit", type=OutputFile(), is_eager=True, callback=reset, help="Write JUnit XML."
    )
