"""Entries of each log format produce exactly the rows that the format's release produced.

A fixture holds logs and the resulting rows. Release 2f9998f applied format 1, a6be0eb formats 2
and 3, 9fc186a format 4, and e60fadf formats 5 and 6. Never regenerate one. After adding a format,
record its fixture with `python -m tests.node.ledger.test_log_formats`.
"""

import lzma
import random
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from node.ledger.apply import apply_payload
from node.ledger.audit import verify
from node.ledger.commands import (
    ACQUIRER_FORMAT,
    LOG_FORMATS,
    POLICY_FORMAT,
    RETENTION_FORMAT,
    Dcc,
    Service,
    Type,
    encode_batch,
    newest_format,
)
from node.ledger.references import failover_offset
from node.ledger.tables import MemoryStorage, Table
from tests.node.ledger.acquired_days import acquired_day
from tests.node.ledger.days import day
from tests.node.ledger.harness import OFFER
from tests.node.ledger.retained_days import retained_days, under_policy


def fixture_path(log_format):
    return Path(__file__).parent / "fixtures" / f"log-format-{log_format}.msgpack.xz"


def replay(log):
    """Apply a log's payloads to an empty ledger, and return that ledger."""
    storage = MemoryStorage()
    for index, payload in enumerate(log, 1):
        apply_payload(storage, index, payload)
    return storage


def rows_of(storage):
    return {f"{table} {key}": row for table in Table for key, row in storage.scan(table)}


@pytest.mark.parametrize("log_format", list(LOG_FORMATS))
def test_replaying_a_log_of_each_format_reproduces_its_recorded_ledger_rows(log_format):
    cases = msgspec.msgpack.decode(lzma.decompress(fixture_path(log_format).read_bytes()))
    assert cases
    for log, rows in cases:
        storage = replay(log)
        assert rows_of(storage) == rows
        assert verify(storage) == []


def generate_log(log_format, seed):
    rng = random.Random(seed)
    offers = (None, OFFER, OFFER, Dcc(3, "USD", "0.007"), Dcc(3, "EUR", "0.006"))

    def vary(command):
        """Adapt a generated command to the log format, and randomise a follow-up's DCC offer."""
        command = replace(command, fingerprint=command.fingerprint[:1])  # keeps the file small
        if command.type == Type.EARN and log_format < 4:
            return replace(command, original_key="")
        if command.service == Service.DCC and command.original_key:
            return replace(command, dcc=rng.choice(offers))
        return command

    def offset(position):
        """Return an entry's reference offset. Acquirers' responses name RRNs without one."""
        return 0 if log_format >= ACQUIRER_FORMAT else failover_offset(position // 10, log_format)

    if log_format >= RETENTION_FORMAT:  # its orders name rows by digest, so nothing may be varied
        entries = retained_days(seed, 100)
        if log_format >= POLICY_FORMAT:
            entries = [(ms, [under_policy(each, rng) for each in batch]) for ms, batch in entries]
        return [encode_batch(ms, tuple(batch), log_format) for ms, batch in entries]
    generate = acquired_day if log_format >= ACQUIRER_FORMAT else day
    return [
        encode_batch(ms, tuple(map(vary, batch)), log_format, offset(n))
        for n, (ms, batch) in enumerate(generate(seed, 100))
    ]


if __name__ == "__main__":
    logs = [generate_log(newest_format(), seed) for seed in range(12)]
    with lzma.open(fixture_path(newest_format()), "xb") as file:
        file.write(msgspec.msgpack.encode([(log, rows_of(replay(log))) for log in logs]))
