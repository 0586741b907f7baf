"""The messages between a Locust process and the child process that runs its terminals.

Messages are lines of JSON. The parent sends `Setup`, then `Begin` and generator commands. The child
sends a `Batch` when it is ready, one each second of the load, and a last one. It abandons the load
when its standard input closes, so it cannot outlive the parent.
"""

import msgspec

from loadtest.client.history import Line, ResultRecord
from loadtest.client.request import Request
from loadtest.load.plan import Failure, LoadPlan, Progress


class Setup(msgspec.Struct, frozen=True):
    """What to run. Without a `history` file to append to, the batches carry its lines."""

    plan: LoadPlan
    tls: str
    history: str


class Begin(msgspec.Struct, frozen=True, tag_field="order", tag="begin"):
    """Starts the terminals' schedules."""


class Batch(msgspec.Struct):
    """What has happened since the previous batch. Only the last has `unsent` or `failure`."""

    results: list[tuple[Request, ResultRecord]] = []
    lines: list[Line] = []
    progress: Progress | None = None
    unsent: int | None = None
    failure: Failure | None = None
