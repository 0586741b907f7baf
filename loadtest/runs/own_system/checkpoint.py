"""Lists a drill's charges between two of its commands, while the load goes on.

Such a list never stops changing, so it judges only payments that ended a quiet period ago. New
payments also shift the pages of a list, and a row can then come twice. A payment is therefore
wrong only if each of several lists shows that.
"""

from __future__ import annotations

import random
import time
from pathlib import Path
from typing import Final

import msgspec

from loadtest.client import history_file
from loadtest.evidence.bundle import read_bookings
from loadtest.evidence.charges import PREFIX_LENGTH, Booking, Checkpoint
from loadtest.evidence.events import CheckFailed, EventLog, Injected, now_ms
from loadtest.runs.own_system.listing import TRIAL_LOST, ChargeReader
from loadtest.runs.own_system.system import OwnSystem

_SECOND_OPINIONS: Final = 2


def save_checkpoint(
    system: OwnSystem, folder: Path, tag: str, log: EventLog, checked: int
) -> Checkpoint:
    """Do for the commands after the first `checked` what `save_charges` does after the load.

    Raises `InputError`, `HistoryError` and `OSError`.
    """
    commands = [event for event in log.events if isinstance(event, Injected)]
    checkpoint = Checkpoint(len(commands), round(now_ms() - 1000 * system.quiet_period_s, 3))
    out = folder / checkpoint.file_name
    try:
        reader = ChargeReader(system, history_file.scan(folder), tag[:PREFIX_LENGTH], out)
        reader.read()
        if payments := reader.choose_repeats([event.at_ms for event in commands[checked:]]):
            reader.send_again(payments)
            time.sleep(system.settle_s)
            reader.read()
        is_wrong = _confirm(reader, out, checkpoint, system.settle_s)
    except BaseException:
        out.unlink(missing_ok=True)
        raise
    if not is_wrong and system.has_lost_trial():
        log.add(CheckFailed(f"after {commands[-1].targets[0]}, {TRIAL_LOST}"))
    return msgspec.structs.replace(checkpoint, repeated=reader.repeated)


def _confirm(reader: ChargeReader, out: Path, checkpoint: Checkpoint, pause_s: float) -> bool:
    """Correct the list in `out` where a further one is right. Return if any payment stays wrong."""

    def list_wrong() -> set[str]:
        balances = reader.list_balances()
        return {each.id for each in balances if each.excess and checkpoint.judges(each)}

    if not (wrong := list_wrong()):
        return False
    bookings: list[Booking] = list(read_bookings(out))
    for _ in range(_SECOND_OPINIONS):
        time.sleep(pause_s * random.uniform(0.5, 1.5))  # so that the pages end elsewhere
        reader.read()
        cleared = wrong - list_wrong()
        bookings = [row for row in bookings if row[0] not in cleared]
        bookings += (row for row in read_bookings(out) if row[0] in cleared)
        if not (wrong := wrong - cleared):
            break
    out.write_bytes(msgspec.json.Encoder().encode_lines(bookings))
    return bool(wrong)
