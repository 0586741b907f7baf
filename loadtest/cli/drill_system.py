"""`kessai drill run --system`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

import click

from deploy.cli.errors import Interrupted
from deploy.cli.json_output import print_json, progress_printer
from loadtest.cli.drill_live import SafetyOptions
from loadtest.cli.load_options import warn
from loadtest.cli.params import refuse_options
from loadtest.cli.system_option import NEEDS_CLUSTER
from loadtest.drills.definition.drill import Drill, likely_mistakes, path_of
from loadtest.drills.faults.command import Command
from loadtest.drills.file_traffic import FileTraffic
from loadtest.drills.own_system import definition
from loadtest.drills.own_system.runner import SystemDrillRunner
from loadtest.drills.runner import DrillResult, RunOptions
from loadtest.drills.steps.base import describe_step
from loadtest.evidence.ruling import Ruling
from loadtest.runs.own_system.handle import OwnSystem
from loadtest.runs.progress import ProgressReporter

_CLUSTER_OPTIONS: Final = {
    *("run_all", "connections", "settled", "topology", "on", "watch", "allow_real_acquirers"),
    *("mix", "rate_table", "replay", "speed", "map_rules", "fault_at"),
}


class SystemDrills:
    """The `LiveDrills` of a user's own system. Raises `InputError` if its file is invalid."""

    source = ""

    def __init__(self, path: Path, options: SafetyOptions) -> None:
        refuse_options(_CLUSTER_OPTIONS, NEEDS_CLUSTER)
        self._system = OwnSystem.load(path)
        self._file = self._system.file
        self._options = options
        self.obstacle = ""

    def find(self, name: str) -> Drill:
        """Load a drill whose faults the system's file defines. Raises `DrillError`."""
        drill = definition.load(path_of(name), self._file.name, self._system.faults)
        for warning in likely_mistakes(drill):
            warn(f"{name}: {warning}")
        return drill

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
        """Print the commands, and get the user's confirmation. Until then, none of them runs."""
        name, log, limits = self._file.name, progress_printer(as_json), self._options.limits
        for drill in drills:
            log(f"{drill.name} on {name}, at {rate or drill.load.rate:g} payments/s:")
            for step in drill.steps:
                if isinstance(step, Command):
                    log(f"  fault {step.target}, in {Path(self._file.path).parent}")
                    for key, command in asdict(self._system.faults[step.target]).items():
                        log(f"    {key + ':':9}{command}")
        log(
            f"The drill aborts after {limits.abort_after_s:g} s without service, and a fault is "
            f"repaired after {limits.repair_after_s:g} s at most. Test payments are not undone."
        )
        if self._options.dry_run:
            log("dry run: nothing changed")
            if as_json:
                plans = {drill.name: list(map(describe_step, drill.steps)) for drill in drills}
                print_json({"changed": False, "system": name, "steps": plans, **asdict(limits)})
            click.get_current_context().exit()
        self._options.require_confirmation("system", name)

    def run(self, drill: Drill, options: RunOptions, reporter: ProgressReporter) -> DrillResult:
        """Run one drill that the user has approved."""
        runner = SystemDrillRunner(drill, self._system, options, reporter, self._options.limits)
        self.obstacle = "did not pass"
        try:
            result = runner.run()
        except KeyboardInterrupt:
            if remaining := runner.describe_remaining_fault():
                raise Interrupted(f"interrupted; {remaining}") from None
            raise
        if result.verdict.ruling is Ruling.PASS:
            self.obstacle = ""
        return result
