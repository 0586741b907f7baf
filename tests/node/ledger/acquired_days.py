"""Adds an acquirer to the random trading days: payments become pending and are answered later."""

import random

from msgspec.structs import replace

from node.ledger.acquired import reversal_of, reverse_again_command
from node.ledger.apply import apply_payload
from node.ledger.commands import AcquirerResult, Service, Type, encode_batch, result_command
from node.ledger.services import ACQUIRED_SERVICES, ACQUIRED_TYPES
from node.ledger.tables import MemoryStorage, Table, decode_outbox
from tests.node.ledger.days import day


def outbox_items(storage):
    """Return the items of all outboxes."""
    return [item for _, row in storage.scan(Table.OUTBOX) for item in decode_outbox(row)]


def answer(item, code="00", *, needs_reversal=False):
    """Build the command that records the acquirer's response to an outbox item."""
    kind = Type.ACKNOWLEDGE if item.original_rrn else Type.RESOLVE
    result = AcquirerResult(item.rrn, code, "A12345", needs_reversal=needs_reversal)
    return result_command(kind, item.payment_key, result, item.version)


def change(kind, item, code="05"):
    """Build the command that holds, resends or dismisses a message."""
    result = AcquirerResult(item.rrn, code, reason="a reason")
    return result_command(kind, item.payment_key, result, item.version, "an operator")


def acquired_day(seed, length):
    """Generate a day in which most card payments have an acquirer, which responds at random."""
    rng, storage, batches, answers = random.Random(seed), MemoryStorage(), [], []

    def route(command):
        is_routed = command.service in ACQUIRED_SERVICES and command.type in ACQUIRED_TYPES
        if not is_routed or (command.service == Service.J_DEBIT and rng.random() < 0.5):
            return command
        unsent = AcquirerResult("", "91") if rng.random() < 0.05 else None
        return replace(command, acquirer="cards", result=unsent)

    for stamp_ms, commands in day(seed, length):
        batch = list(map(route, commands))
        for item in outbox_items(storage):
            if item.original_rrn and (item.held_code or rng.random() < 0.4):
                kinds = (Type.RESEND, Type.DISMISS, Type.HOLD) if item.held_code else (Type.HOLD,)
                answers.append(change(rng.choice(kinds), item))
                batch.append(answers[-1])
            elif rng.random() < 0.7:
                code = rng.choice(("00", "00", "00", "00", "05", "68"))
                answers.append(answer(item, code, needs_reversal=code == "68"))
                batch.insert(rng.choice((0, 0, rng.randint(0, len(batch)))), answers[-1])
                if not item.original_rrn and rng.random() < 0.3:  # repeated at a random time
                    answers.append(reverse_again_command(reversal_of(item, stamp_ms)))
        if answers and rng.random() < 0.3:
            batch.append(rng.choice(answers))
        batches.append((stamp_ms, batch))
        apply_payload(storage, len(batches), encode_batch(stamp_ms, tuple(batch)))
    return batches
