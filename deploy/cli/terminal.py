"""The rich console that all commands print to."""

from __future__ import annotations

from rich.console import Console


def plain_console(*, stderr: bool = False, width: int | None = None) -> Console:
    """A console that prints strings as written: `[draft]` and `:smile:` in users' text are not
    markup. Use `rich.text.Text` for styles."""
    return Console(markup=False, emoji=False, highlight=False, stderr=stderr, width=width)
