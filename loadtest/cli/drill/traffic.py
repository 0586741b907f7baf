"""The traffic options of `kessai drill run` and `kessai capacity`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from deploy.cli.params import Duration
from loadtest.cli.load_options import FILE_OPTIONS, FileOptions, print_understood
from loadtest.cli.params import option_group, refuse_options
from loadtest.drills.definition.drill import Drill, DrillError
from loadtest.load.mix import Mix
from loadtest.load.mix_file import read_mix
lazy from loadtest.drills.file_traffic import FileTraffic
lazy from loadtest.load.timed_file import TimedFile

_WARM_UP_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class TrafficFiles(FileOptions):
    """The user's files. Reading one raises `InputError`."""

    mix: Path | None
    rate_table: Path | None
    replay: Path | None
    speed: float
    map_rules: tuple[str, ...] = ()

    @property
    def child_options(self) -> dict[str, object]:
        """Return the traffic options to pass to the child processes of a drill batch."""
        if not (self.replay or self.rate_table):
            return {"mix": self.mix}
        return {**self.paths, "speed": self.speed}

    def for_drill(
        self, rate: float | None, fault_at_s: float | None
    ) -> tuple[Mix | None, FileTraffic | None]:
        """Read a drill's traffic mix and its replay or rate table, each None if not given.

        By default, the first fault is at the file's peak.
        """
        file, mix = self._read_timed_traffic(rate), self.read_mix()
        if file is None:
            return mix, None
        print_understood(file.path, file.summary)
        at_s = max(_WARM_UP_S, file.peak_at_s) if fault_at_s is None else fault_at_s
        if at_s + 1 > file.profile.duration_s:
            raise click.UsageError(
                f"{file.path} ends after {file.profile.duration_s:,.1f} s, too soon for a fault "
                f"at {at_s:,g} s; lower --speed or set an earlier --fault-at"
            )
        return mix, FileTraffic(file, at_s)

    def for_capacity(self, peak: float) -> tuple[Mix | None, float]:
        """Return (payment type mix, peak requests/s) for a capacity test, from the given files.

        A replay supplies both, and a rate table the peak.
        """
        if self.rate_table:
            refuse_options({"speed"}, "does not change the peak of a rate table")
        if file := self._read_timed_traffic(None):
            refuse_options({"peak"}, "is taken from the file; to set it, use only --mix")
            print_understood(file.path, file.summary)
            peak = file.peak_rate
            click.echo(f"peak of {file.path}: {peak:,g} requests/s", err=True)
        if self.replay:  # its warnings have been printed
            return read_mix(self.replay, replay=True, mapping=self.read_mapping("replay")), peak
        return self.read_mix(), peak

    def _read_timed_traffic(self, rate: float | None) -> TimedFile | None:
        """Read the replay file or rate table, if one was given, and reject conflicting options."""
        if self.replay:
            refuse_options({"mix", "rate", "rate_table"}, "cannot be used with --replay")
            return TimedFile.of_replay(self.replay, self.speed, mapping=self.read_mapping("replay"))
        if self.rate_table:
            mapping = self.read_mapping("rate-table")
            return TimedFile.of_rate_table(self.rate_table, self.speed, rate, mapping)
        refuse_options({"speed", "fault_at"}, "needs --replay or --rate-table")
        return None


def adapt_drills(
    drills: dict[str, Drill], traffic: FileTraffic, required: tuple[str, ...]
) -> dict[str, Drill]:
    """Return the drills adjusted to run under a traffic file's load, dropping incompatible ones.

    Raises `DrillError` instead of skipping a drill that is `required`.
    """
    adapted = {}
    for argument, drill in drills.items():
        try:
            adapted[argument] = traffic.adapt(drill)
        except DrillError as problem:
            if argument in required:
                raise
            click.echo(f"skipping {problem}", err=True)
    return adapted


file_options: Final = option_group("files", TrafficFiles, *FILE_OPTIONS)
fault_at_option: Final = click.option(
    "--fault-at",
    type=Duration(),
    help="Run time of the replay or rate table before the first fault. Default: until its peak.",
)
