"""The rich console that all commands print to."""

from rich.console import Console


def plain_console(*, stderr: bool = False, width: int | None = None) -> Console:
    """Creates a Rich console that prints strings as written, without markup or emoji codes.

    So `[draft]` and `:smile:` in users' text stay as they are. Use `rich.text.Text` for styles.
    """
    return Console(markup=False, emoji=False, highlight=False, stderr=stderr, width=width)
