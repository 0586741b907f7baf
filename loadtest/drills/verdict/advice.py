"""Says how many processes a load needs, when one generator was not enough."""

import math
from typing import Final

from loadtest.client.history import History
from loadtest.evidence.usage import FULL_SHARE, Limit, Usage

_CORES_PER_PROCESS: Final = 0.6
"""A busier process delays its requests, because they arrive in bursts."""

_MAX_WORKERS: Final = 64


def advise_workers(history: History, usage: Usage | None, limit: Limit | None, rate: float) -> str:
    """Return the option that reaches `rate` requests/s; "" unless the generator limited the run."""
    if not (usage and limit) or usage.blocked_ms:
        return ""
    # A process at its own limit may also fill the machine, which is then named instead.
    is_full = max(sample.cpu_cores for sample in history.generator) >= FULL_SHARE
    if limit is not Limit.GENERATOR and not is_full:
        return ""
    used = len({sample.worker for sample in history.generator})
    cpu_s = sum(sample.cpu_cores for sample in history.generator)  # there is one each second
    cores = rate * cpu_s / max(1, len(history.intents))
    needed = min(_MAX_WORKERS, max(used + 1, math.ceil(cores / _CORES_PER_PROCESS)))
    advice = f"for {rate:,.0f} requests/s, use"
    if needed <= _count_usable_cores(usage, used):
        return f"{advice} --processes {needed}"
    return f"{advice} --remote-workers {needed}, or --processes {needed} on a larger machine"


def _count_usable_cores(usage: Usage, used: int) -> float:
    if usage.cores is None:
        return math.inf
    free = usage.cores * (1 - (usage.busy_share or 0))
    # The processes that were used may have run on other machines.
    return min(free + used, usage.cores, usage.quota_cores or math.inf)
