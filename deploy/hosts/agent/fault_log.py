"""Records injected faults and their repairs in the host's system log, for `kessai incident`."""

import argparse
import json
import syslog
import time
from collections.abc import Callable

IDENTIFIER = "kessai.fault"
"""The syslog identifier. No process can have it, because a process name has no dot."""


def run_and_log(
    dispatch: Callable[[argparse.Namespace], object], arguments: argparse.Namespace
) -> object:
    """Runs a fault agent action, and logs it if it injected or repaired a fault.

    An injection is an action with a duration. The line carries the time at which the action began,
    so that it sorts before its effects.
    """
    at_ms = time.time_ns() // 1_000_000
    result = dispatch(arguments)
    is_repair = arguments.action == "repair"
    if result and (is_repair or "seconds" in arguments):
        targets = ", ".join(map(str, result)).lower() if isinstance(result, list) else str(result)
        targets = getattr(arguments, "name", targets)  # a disk or clock fault returns no names
        detail = targets if targets == arguments.action else f"{arguments.action} {targets}"
        detail += f" ({arguments.value})" if "value" in arguments else ""
        event = "fault-repaired" if is_repair else "fault-injected"
        syslog.openlog(IDENTIFIER)
        syslog.syslog(json.dumps({"at_ms": at_ms, "event": event, "detail": detail}))
    return result
