"""What drills have in common if their target keeps running: hosts, or a user's own system."""

import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import Final, Protocol

import click

from deploy.cli.params import Duration
from deploy.hosts.agent.fault import MAX_FAULT_S
from loadtest.cli.params import option_group, refuse_options
from loadtest.cli.real_acquirers import allow_option
from loadtest.drills.control.guard import SafetyLimits
from loadtest.drills.definition.drill import Drill
lazy from deploy.cli.actions import is_interactive
lazy from loadtest.drills.file_traffic import FileTraffic
lazy from loadtest.drills.runner import DrillResult, RunOptions
lazy from loadtest.runs.progress import ProgressReporter


@dataclass(frozen=True, slots=True)
class SafetyOptions:
    """The options that apply only to a target that keeps running."""

    dry_run: bool
    confirm: str | None
    abort_after: float
    repair_after: float
    allow_real_acquirers: bool

    @property
    def limits(self) -> SafetyLimits:
        """The longest outage and the longest fault."""
        return SafetyLimits(self.abort_after, self.repair_after)

    def require_confirmation(self, kind: str, name: str) -> None:
        """Require the target's name, from `--confirm` or a prompt, before injecting faults."""
        answer = self.confirm
        if answer is None and is_interactive():
            try:
                answer = click.prompt(f"Type the {kind}'s name ({name}) to start", err=True)
            except click.Abort:  # its exit status 1 would mean a failed drill
                answer = None
        if (answer or "").strip() != name:
            raise click.ClickException(
                f"not confirmed: to inject faults, pass --confirm {shlex.quote(name)}"
            )

    def refuse(self) -> None:
        """Raise a usage error if any of these options was given."""
        refuse_options({each.name for each in fields(self)}, "needs --on ssh or --system")


safety_options: Final = option_group(
    "safety",
    SafetyOptions,
    click.option("--dry-run", is_flag=True, help="ssh, --system: print the plan only."),
    click.option(
        "--confirm", metavar="NAME", help="ssh, --system: the target's name, to skip the prompt."
    ),
    click.option(
        "--abort-after",
        type=Duration(min=1),
        default=SafetyLimits().abort_after_s,
        show_default=True,
        help="ssh, --system: repair and fail when no request is served for this long. "
        "With --system, the default grows with the drill's downtime limit.",
    ),
    click.option(
        "--repair-after",
        type=Duration(min=1, max=MAX_FAULT_S),
        default=SafetyLimits().repair_after_s,
        show_default=True,
        help="ssh, --system: undo a fault after this long, even if this command dies. "
        "With --system, the default grows with the drill's hold_s.",
    ),
    allow_option,
)


class LiveDrills(Protocol):
    """Finds, confirms and runs drills on a target that this command does not start."""

    source: str
    """The value of `--topology` for the drills, if any."""

    obstacle: str
    """Why no further run may follow the latest one, such as "did not pass"; otherwise empty."""

    def find(self, name: str) -> Drill:
        """Load the drill that an argument names. Raises `DrillError`."""

    def built_in(self, log: Callable[[str], None]) -> list[str]:
        """Return the names of the built-in drills that the target supports."""

    def approve(
        self,
        drills: Sequence[Drill],
        rate: float | None,
        traffic: FileTraffic | None,
        *,
        as_json: bool,
    ) -> None:
        """Print the plan, and get the user's confirmation. A dry run exits here."""

    def run(self, drill: Drill, options: RunOptions, reporter: ProgressReporter) -> DrillResult:
        """Run one drill that the user has approved."""
