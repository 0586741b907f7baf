"""The exit status of the commands that run drills."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click

from deploy.cli.errors import Interrupted
from deploy.cli.options import cli_errors
from deploy.clusters import ClusterError
from deploy.inputs.values import InputError
from deploy.state import describe_error
from deploy.topology import TopologyError
from loadtest.cli.verdict_status import EXIT_CODES, NOT_RUN, JunitCommand
from loadtest.drills.definition.drill import DrillError
lazy from loadtest.load.generator import GeneratorFailed


class NotRunError(click.UsageError):
    """The drill did not run, so there is no verdict."""

    exit_code = EXIT_CODES[NOT_RUN]


class DrillCommand(JunitCommand):
    """A command whose exit status is a verdict. Errors exit with 3, since 2 is inconclusive."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, and report a usage error as a drill that did not run."""
        with as_not_run():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, and give errors and interrupts their exit status."""
        try:
            with as_not_run():
                return super().invoke(ctx)
        except KeyboardInterrupt:
            raise Interrupted("interrupted; healed and stopped") from None


@contextmanager
def as_not_run() -> Iterator[None]:
    """Convert usage, input and cluster errors to `NotRunError`, which exits with 3."""
    try:
        with cli_errors():
            yield
    except Interrupted:
        raise
    except click.ClickException as problem:
        at = problem.ctx if isinstance(problem, click.UsageError) else None
        raise NotRunError(problem.format_message(), at) from problem
    except (
        ClusterError,
        DrillError,
        GeneratorFailed,
        InputError,
        OSError,
        TopologyError,
    ) as problem:
        raise NotRunError(describe_error(problem)) from problem
