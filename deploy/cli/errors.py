"""Errors with an exit status other than click's 1 (docs/cli.md has the table)."""

from typing import IO, Any

import click


class CannotRunError(click.ClickException):
    """The command has no result, so its exit status must not read as one."""

    exit_code = 2


class Interrupted(click.ClickException):
    """Ctrl-C or SIGTERM stopped the command before it had a result."""

    exit_code = 130

    def show(self, file: IO[Any] | None = None) -> None:
        """Prints the message to standard error, without click's "Error:" prefix."""
        click.echo(self.message, file, err=True)
