"""The option `--system`, which replaces a Kessai cluster with the user's own system."""

from pathlib import Path
from typing import Any, Final

import click

NEEDS_CLUSTER: Final = "cannot be used with --system"

system_option: Final = click.option(
    "--system",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    is_eager=True,
    help="Test your own payment system, through this Python file.",
)


class UnlessSystem(click.Option):
    """An option that only a test of a cluster resolves, such as the cluster that is up."""

    def process_value(self, ctx: click.Context, value: Any) -> Any:
        """Return None with `--system` or `--worker`, and otherwise the option's value."""
        if isinstance(ctx.params.get("system"), Path) or ctx.params.get("worker") is True:
            return None
        return super().process_value(ctx, value)
