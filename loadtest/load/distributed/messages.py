"""The custom Locust messages between master and workers."""

from importlib import metadata
from typing import Final

RELEASE: Final = metadata.version("kessai")
"""Both sides must run the same, because an earlier worker would ignore a scenario's failures."""

SILENCE_S: Final = 20
"""How long without a heartbeat either side counts as lost. A busy worker misses Locust's 3 s."""

# A worker's requests. The master answers each with REPLY.
CLOCK: Final = "kessai_clock"
PLAN: Final = "kessai_plan"  # with the worker's release
SCRIPT: Final = "kessai_script"
READY: Final = "kessai_ready"  # answered once every worker is ready

# A worker's reports.
LOCAL: Final = "kessai_local"  # the master has started it; only `Admission` reads this
SYSTEM: Final = "kessai_system"  # with the hash of its copy of a system's file, before PLAN
HISTORY: Final = "kessai_history"
PROGRESS: Final = "kessai_progress"
DONE: Final = "kessai_done"  # with the number of history bytes that were sent
FAILED: Final = "kessai_failed"
SCENARIO_FAILED: Final = "kessai_scenario_failed"

TO_MASTER: Final = (
    CLOCK,
    PLAN,
    SCRIPT,
    READY,
    SYSTEM,
    HISTORY,
    PROGRESS,
    DONE,
    FAILED,
    SCENARIO_FAILED,
)

# From the master.
REPLY: Final = "kessai_reply"
REFUSED: Final = "kessai_refused"  # with the reason
ORDER: Final = "kessai_order"
