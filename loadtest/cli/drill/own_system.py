"""`kessai drill run --system`."""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Final

import click

from deploy.cli.errors import Interrupted
from deploy.cli.json_output import print_json, progress_printer
from loadtest.cli.drill.execution import with_load
from loadtest.cli.drill.live import SafetyOptions
from loadtest.cli.load_options import warn
from loadtest.cli.params import is_given, option_group, refuse_options
from loadtest.cli.system_option import NEEDS_CLUSTER
from loadtest.drills.control.guard import SafetyLimits
from loadtest.drills.definition.drill import RETRIES, Drill, path_of
from loadtest.drills.faults.command import Command
from loadtest.drills.steps.base import describe_step
from loadtest.own_system.drill.time_limits import fit_limits, list_holds
from loadtest.own_system.sending.capabilities import check_mix, list_methods
lazy from loadtest.drills.file_traffic import FileTraffic
lazy from loadtest.drills.runner import DrillResult, RunOptions
lazy from loadtest.own_system.books.jobs import sharing_start_up
lazy from loadtest.own_system.books.system import OwnSystem
lazy from loadtest.own_system.drill import definition, retries
lazy from loadtest.own_system.drill.operations import require_active
lazy from loadtest.own_system.drill.runner import SystemDrillRunner
lazy from loadtest.own_system.sending.traffic import SALES
lazy from loadtest.runs.progress import ProgressReporter

_CLUSTER_OPTIONS: Final = {
    *("run_all", "settled", "topology", "on", "watch", "allow_real_acquirers"),
    *("rate_table", "replay", "speed", "map_rules", "fault_at"),
}


@dataclass(frozen=True, slots=True)
class SystemOptions:
    """The options of `drill run` that need `--system`."""

    only: tuple[str, ...]
    skip: tuple[str, ...]
    record_commands: bool

    def apply(self, drill: Drill) -> Drill:
        """Replace a drill's own `only`, and add to its `skip`. Raises `click.UsageError`."""
        if not (self.only or self.skip):
            return drill
        if not drill.load.provoke_percent:
            raise click.UsageError(f"{drill.name} provokes no situation for --only or --skip")
        skip = (*(drill.load.skip or ()), *self.skip)
        return with_load(drill, only=self.only or None, skip=skip or None)


def _split_names(_: click.Context, __: click.Parameter, given: Sequence[str]) -> tuple[str, ...]:
    return tuple(name.strip() for names in given for name in names.split(","))


_names_option: Final = partial(click.option, multiple=True, metavar="NAME", callback=_split_names)
system_options: Final = option_group(
    "own",
    SystemOptions,
    _names_option("--only", help="Provoke only these situations."),
    _names_option("--skip", help="Leave out these situations."),
    click.option(
        "--record-commands",
        is_flag=True,
        help="Put your commands' text into the evidence. They must hold no secret.",
    ),
)


class SystemDrills:
    """The `LiveDrills` of a user's own system. Raises `InputError` if its file is invalid."""

    source = ""

    def __init__(self, path: Path, options: SafetyOptions, choice: SystemOptions) -> None:
        refuse_options(_CLUSTER_OPTIONS, NEEDS_CLUSTER)
        click.get_current_context().with_resource(sharing_start_up())
        self._system = OwnSystem.load(path)
        self._file = self._system.file
        self._options = options
        self._choice = choice
        self.obstacle = ""

    def find(self, name: str) -> Drill:
        """Load a drill whose faults the system's file defines. Raises `DrillError`."""
        system, file = self._system, self._file
        path = retries.FILE if name == RETRIES else path_of(name)
        drill = definition.load(
            path, file.name, system.faults, file.recover_s, warn, system.operations
        )
        return self._choice.apply(drill)

    def built_in(self, log: Callable[[str], None]) -> list[str]:
        """Return no drills: the built-in ones break Kessai's own processes."""
        return []

    def approve(
        self,
        drills: Sequence[Drill],
        rate: float | None,
        traffic: FileTraffic | None,
        *,
        as_json: bool,
    ) -> None:
        """Print any faults' commands, and get the user's confirmation. Until then, none runs."""
        name, log = self._file.name, progress_printer(as_json)
        all_limits = [self._fit_limits(drill) for drill in drills]
        for drill, limits in zip(drills, all_limits, strict=True):
            for step in drill.steps:
                if isinstance(step, Command):
                    require_active(step.target, self._system.faults[step.target], self._file.path)
            self._system.check_connections(drill.load.connections or None)
            check_mix(drill.load.mix or SALES)
            situations = definition.list_provoked(drill, self._file)
            list_methods(self._file, drill.load.mix or None, situations)
            log(f"{drill.name} on {name}, at {rate or drill.load.rate:g} payments/s:")
            for step in drill.steps:
                if isinstance(step, Command):
                    what = f"fault {step.target}"
                    if step.target in self._system.operations:
                        what = f"planned operation {step.target}, which has no repair"
                    log(f"  {what}, in {Path(self._file.path).parent}")
                    for key, command in asdict(self._system.faults[step.target]).items():
                        if command:
                            log(f"    {key + ':':9}{command}")
            if _has_fault(drill):
                abort = f"  It aborts after {limits.abort_after_s:g} s without service"
                if list_holds(drill, self._system.operations):
                    abort += f", and a fault is repaired after {limits.repair_after_s:g} s at most"
                log(f"{abort}.")
            if limits.abort_after_s < (limit_s := (drill.thresholds.longest_gap_ms or 0) / 1000):
                warn(
                    f"--abort-after {limits.abort_after_s:g} may end {drill.name} within its "
                    f"downtime limit of {limit_s:g} s; the result is then INCONCLUSIVE"
                )
        log("Test payments are not undone.")
        if self._options.dry_run:
            log("dry run: nothing changed")
            if as_json:
                plans = {drill.name: list(map(describe_step, drill.steps)) for drill in drills}
                longest = SafetyLimits(
                    max(limits.abort_after_s for limits in all_limits),
                    max(limits.repair_after_s for limits in all_limits),
                )
                print_json({"changed": False, "system": name, "steps": plans, **asdict(longest)})
            click.get_current_context().exit()
        if self._options.confirm is not None or any(map(_has_fault, drills)):
            self._options.require_confirmation("system", name)

    def run(self, drill: Drill, options: RunOptions, reporter: ProgressReporter) -> DrillResult:
        """Run one drill that the user has approved."""
        if drill.is_only_provoking:
            drill = retries.fit_to_rate(drill)
        runner = SystemDrillRunner(drill, self._system, options, reporter, self._fit_limits(drill))
        runner.records_commands = self._choice.record_commands
        self.obstacle = "did not leave the system healthy"
        try:
            result = runner.run()
        except KeyboardInterrupt:
            if remaining := runner.describe_remaining_fault():
                raise Interrupted(f"interrupted; {remaining}") from None
            raise
        if runner.is_healthy:
            self.obstacle = ""
        return result

    def _fit_limits(self, drill: Drill) -> SafetyLimits:
        """Return a drill's safety limits. Raises `InputError` if an option conflicts with it."""
        options = self._options
        return fit_limits(
            drill,
            self._file.recover_s,
            abort_after_s=options.abort_after if is_given("abort_after") else None,
            repair_after_s=options.repair_after if is_given("repair_after") else None,
            operations=self._system.operations,
        )


def _has_fault(drill: Drill) -> bool:
    return any(isinstance(step, Command) for step in drill.steps)
