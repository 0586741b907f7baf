"""What a run used of its machine, and what other than the cluster can limit it."""

import enum
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.client.history import GeneratorSample, History, MachineSample

FULL_SHARE: Final = 0.85
"""A machine is full from this share of its processor time."""

OUTSIDE_SHARE: Final = 0.25
"""Work outside the cluster takes processor time from it if it has this share of a full machine."""

WORKING_SHARE: Final = 0.05
"""Other programs were working if they used this share. An idle machine's daemons use less."""

THROTTLED_SHARE: Final = 0.05
"""A CPU quota limited a run if it throttled for this share of the time. Short bursts cost less."""


class Limit(enum.StrEnum):
    """Something other than the cluster that limited a run."""

    GENERATOR = "generator"
    MACHINE = "machine"
    TERMINALS = "terminals"


REMEDIES: Final[Mapping[Limit, tuple[str, str]]] = {
    Limit.GENERATOR: (
        "the load generator delayed the requests; give it more cores, or a machine of its own",
        "負荷生成側で要求が遅れました。コアを増やすか、専用のマシンで実行してください",
    ),
    Limit.MACHINE: (
        "the machine was short of CPU time; use more cores, or a lower rate",
        "マシンの CPU 時間が不足しました。コアを増やすか、レートを下げてください",
    ),
    Limit.TERMINALS: (
        "there were too few terminals for the rate; use more",
        "レートに対して端末数が不足しました。端末を増やしてください",
    ),
}
"""What each limit means and what to do about it: English, then Japanese."""

SHARED_MACHINE_REMEDY: Final = BilingualText(
    "the machine was short of CPU time; stop other programs, or use more cores",
    "マシンの CPU 時間が不足しました。他のプログラムを停止するか、コアを増やしてください",
)
"""It replaces the machine's remedy if other programs were working."""

BLOCKING_REMEDY: Final = "await an asynchronous library there, or make every method a plain `def`"

QUEUEING_REMEDY: Final = "give its executor more threads, or make every method a plain `def`"

SCENARIO: Final = "scenario "
"""In `blocked_ms`, this and the name of a scenario's file take the place of a method's name."""

_BLOCKING_MS: Final = 100.0
_BLOCKING_SHARE: Final = 0.01
"""A method is named if it blocked for both that long and this share of the run, or for a second at
a time. A lazy import or an occasional wait for a lock does not."""


def crowded_by(sample: MachineSample) -> Limit | None:
    """Return what took processor time from the cluster in this sample, if anything did.

    Only evidence format 5 is judged by this. A cluster on other machines is not affected.
    """
    own_share = (sample.generator_cores + sample.runner_cores) / sample.cores
    is_full = sample.busy_share >= FULL_SHARE
    if not (sample.cluster_cores and is_full and own_share + sample.others_share >= OUTSIDE_SHARE):
        return None
    return Limit.MACHINE if sample.others_share >= OUTSIDE_SHARE else Limit.GENERATOR


@dataclass(frozen=True, slots=True)
class Usage:
    """A run's means of processor time, and its generator's longest event loop lag.

    `generator_cores` covers the terminals of all workers. The other figures are about the machine
    that ran the command, and are None or empty if it was not sampled. Shares are from 0 to 1.
    `blocked_ms` has the user's methods that blocked the terminals' event loop, the worst first.
    `queued_ms` is how long the user's calls waited for threads, if that was more than a trifle.
    """

    generator_cores: float
    max_lag_ms: float
    cores: int | None
    busy_share: float | None
    others_share: float | None
    pressure: float | None
    cluster_cores: dict[str, float]
    quota_cores: float | None = None
    throttled_share: float = 0.0
    blocked_ms: dict[str, float] = field(default_factory=dict)
    queued_ms: float = 0.0


def summarise_usage(history: History, from_ms: float, to_ms: float) -> Usage | None:
    """Summarise the samples of an interval; None if the generator has none in it."""
    generator = [each for each in history.generator if from_ms < each.at_ms <= to_ms]
    if not generator:
        return None
    during = (each for each in history.machine if from_ms < each.at_ms <= to_ms)
    machine = history.scratch.store(during, MachineSample)
    cluster: Counter[str] = Counter()
    for each in machine:
        cluster.update(each.cluster_cores)
    workers = {each.worker for each in generator}
    return Usage(
        generator_cores=round(len(workers) * fmean(each.cpu_cores for each in generator), 3),
        max_lag_ms=max(each.lag_ms for each in generator),
        cores=machine[0].cores if machine else None,
        busy_share=_mean([each.busy_share for each in machine]),
        others_share=_mean([each.others_share for each in machine]),
        pressure=_mean([each.pressure for each in machine if each.pressure is not None]),
        cluster_cores={name: round(total / len(machine), 3) for name, total in cluster.items()},
        quota_cores=machine[0].quota_cores if machine else None,
        throttled_share=_mean([each.throttled_share for each in machine]) or 0.0,
        blocked_ms=sum_blocked_ms(history.generator),
        queued_ms=_sum_queued_ms(history.generator),
    )


def describe_blocking_scenario(blocked_ms: Mapping[str, float]) -> BilingualText | None:
    """Name a scenario that has held up the terminals, with the remedy; None if none has."""
    for name, ms in blocked_ms.items():
        if name.startswith(SCENARIO):
            file = name.removeprefix(SCENARIO)
            return BilingualText(
                f"the scenario {file} held up every terminal for {ms / 1000:,.1f} s in all, in "
                "computing or in calls that block, such as HTTP requests; do that work before the "
                "load, or use more --processes",
                f"シナリオ {file} が、計算または HTTP 要求などのブロックする呼び出しで"
                f"全端末を合計 {ms / 1000:,.1f} 秒止めました。負荷の開始前に済ませるか、"
                "--processes を増やしてください",
            )
    return None


def _sum_queued_ms(samples: Sequence[GeneratorSample]) -> float:
    # Even a free thread takes a moment to start, so a short wait for each call is no queue.
    total_ms = sum(sample.queued_ms for sample in samples)
    return round(total_ms) if any(sample.queued_ms >= 1000 for sample in samples) else 0.0


def sum_blocked_ms(samples: Sequence[GeneratorSample]) -> dict[str, float]:
    """Return what blocked the terminals' event loop for more than a trifle, the worst first."""
    totals_ms: Counter[str] = Counter()
    for sample in samples:
        totals_ms.update(sample.blocked_ms)
    least_ms = max(_BLOCKING_MS, _BLOCKING_SHARE * 1000 * len(samples))
    long = {name for sample in samples for name, ms in sample.blocked_ms.items() if ms >= 1000}
    return {
        name: round(ms) for name, ms in totals_ms.most_common() if ms >= least_ms or name in long
    }


def _mean(values: list[float]) -> float | None:
    """Return the rounded mean, or None without values."""
    return round(fmean(values), 3) if values else None
