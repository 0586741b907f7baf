"""How a command reports its verdict to CI: the exit status and the JUnit file."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click

from deploy import own_files
from loadtest.cli.params import GroupedCommand, OutputFile
from loadtest.evidence.ruling import Ruling

NOT_RUN: Final = "not-run"
"""The ruling of a drill that has no verdict."""

EXIT_CODES: Final[Mapping[str, int]] = {
    Ruling.FAIL: 1,
    NOT_RUN: 3,
    Ruling.INCONCLUSIVE: 2,
    Ruling.PASS: 0,
}
"""By ruling, worst first."""

_IS_JUNIT: Final = own_files.matching(r'(<\?xml[^>]*>\s*)?<testsuites name="kessai"')


class JunitCommand(GroupedCommand):
    """Resets the file of a `junit_option` even if another option is unknown."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. Click's parser raises these errors before any option's callback."""
        try:
            return super().parse_args(ctx, list(args))
        except click.NoSuchOption, click.BadOptionUsage:
            for param in self.params:
                if param.name == "junit":
                    with suppress(click.BadParameter):  # the first error is the one to report
                        param.handle_parse_result(ctx, self.read_known_options(args), [])
            raise

    def read_known_options(self, args: Sequence[str]) -> dict[str, Any]:
        """Return the raw values of the options that exist, by name."""
        lenient = click.Context(self, resilient_parsing=True, ignore_unknown_options=True)
        values, _, _ = self.make_parser(lenient).parse_args(list(args))
        return {name: value for name, value in values.items() if isinstance(value, str)}


def junit_option[Command: Callable[..., None]](
    unfinished_xml: Callable[[click.Context], str],
) -> Callable[[Command], Command]:
    """Build a `--junit` option that writes `unfinished_xml` to its file before anything can fail.

    CI therefore never reads an earlier run's result. The command must be a `JunitCommand`.
    """

    def reset(context: click.Context, _: click.Parameter, path: Path | None) -> Path | None:
        """Mark the JUnit file as not run."""
        if path and not context.resilient_parsing:
            path.write_text(unfinished_xml(context), encoding="utf-8")
        return path

    return click.option(
        "--junit",
        type=OutputFile(_IS_JUNIT),
        is_eager=True,
        callback=reset,
        help="Write JUnit XML.",
    )
