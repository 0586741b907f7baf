"""What the generator and a scenario's runner both need to keep Locust's request statistics."""

import time
from typing import Any, Final

_RECENT_S: Final = 60  # Locust's current rates look back 12 s


class RequestFailed(Exception):
    """A refusal or timeout, reported to Locust as a failure."""


def forget_old_seconds(stats: Any) -> None:
    """Drop the counts that Locust keeps for every past second of every kind of request."""
    oldest = time.time() - _RECENT_S
    for entry in (stats.total, *stats.entries.values()):
        for counts in (entry.num_reqs_per_sec, entry.num_fail_per_sec):
            for second in [each for each in counts if each < oldest]:
                del counts[second]
