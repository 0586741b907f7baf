"""Hidden click options that keep the command lines of earlier releases working."""

from collections.abc import Callable
from typing import Any

import click

from coordinator.runtime.installation import doc_path


class RemovedError(click.ClickException):
    """A feature of an earlier release was used. The message names its replacement."""

    exit_code = 2

    def __init__(self, feature: str, replacement: str) -> None:
        super().__init__(f"{feature} was removed: {replacement} (see {doc_path('upgrading.md')})")


class RemovedOption(click.Option):
    """An option that is only accepted in order to raise `RemovedError`."""


def alias_option[Command: Callable[..., Any]](
    old: str, parameter: str, **attributes: Any
) -> Callable[[Command], Command]:
    """Adds a hidden command-line option `old` as an alias of the option for `parameter`.

    That option converts and validates the value. Repeat its `is_flag` or `multiple` here.
    """
    return click.option(old, parameter, hidden=True, expose_value=False, **attributes)


def removed_option[Command: Callable[..., Any]](
    old: str, replacement: str, *, is_flag: bool = False
) -> Callable[[Command], Command]:
    """Adds a hidden option that rejects the removed option `old` early, with exit status 2."""

    def reject(context: click.Context, _: click.Parameter, value: object) -> None:
        """Raises `RemovedError` if the removed option was given."""
        if value not in (None, False) and not context.resilient_parsing:
            raise RemovedError(old, replacement)

    return click.option(
        old,
        cls=RemovedOption,
        is_flag=is_flag or None,
        hidden=True,
        is_eager=True,
        expose_value=False,
        callback=reject,
    )
