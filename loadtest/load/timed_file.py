"""A replay or rate table at a given speed: its profile and its peak."""

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from deploy.inputs.tables.mapping import NO_MAPPING, TableMapping
from loadtest.load.rate_table import load_rate_table
from loadtest.load.replay.compiler import Replay, compile_replay
from loadtest.load.schedule import NEAR_PEAK, Profile
from loadtest.load.summary import TrafficSummary

_REPLAY_TAIL_S: Final = 0.1  # the last row must be due before the load ends


@dataclass(frozen=True, slots=True)
class TimedFile:
    """A checked file. It first comes close to its `peak_rate` at `peak_at_s`."""

    path: Path
    speed: float
    profile: Profile
    peak_rate: float
    peak_at_s: float
    replay: Replay | None = None
    summary: TrafficSummary | None = None
    mapping: TableMapping = field(default_factory=TableMapping, hash=False)

    @classmethod
    def of_replay(
        cls,
        path: Path,
        speed: float,
        script: Path | None = None,
        terminals: int | None = None,
        mapping: TableMapping = NO_MAPPING,
    ) -> TimedFile:
        """Parse a file of transactions to replay, and return its duration, rate and summary.

        If `script` is given, the compiled requests are written there. Raises `InputError`.
        """
        replay = compile_replay(path, script, speed, terminals, mapping)
        duration_s = replay.duration_s + _REPLAY_TAIL_S
        about = (
            f"{replay.rows:,} rows of {path.name} at speed {speed:g}, "
            f"and {replay.setup:,} setup requests"
        )
        rate = (replay.rows + replay.setup) / duration_s
        profile = Profile("replay", about, rate, duration_s, replay.terminals)
        return cls(
            path=path,
            speed=speed,
            profile=profile,
            peak_rate=replay.peak_rate,
            peak_at_s=replay.peak_at_s,
            replay=replay,
            summary=replay.summary,
            mapping=mapping,
        )

    @classmethod
    def of_rate_table(
        cls,
        path: Path,
        speed: float,
        peak_rate: float | None = None,
        mapping: TableMapping = NO_MAPPING,
    ) -> TimedFile:
        """Read a rate table, scaled to `peak_rate` if given. Raises `InputError`."""
        table = load_rate_table(path, peak_rate, mapping)
        profile = replace(table.profile, duration_s=table.profile.duration_s / speed)
        peak_at_s = next(start for start, _, share in profile.intervals if share >= NEAR_PEAK)
        return cls(
            path, speed, profile, profile.rate, peak_at_s, summary=table.summary, mapping=mapping
        )
