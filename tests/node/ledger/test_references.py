"""The derivation of reference numbers, and the ranges that they skip."""

import random

import msgspec
import pytest

from node.ledger.apply import apply_payload
from node.ledger.audit import replay_and_compare, verify
from node.ledger.commands import encode_batch
from node.ledger.references import (
    AGE_GAP_MAX,
    FAILOVER_GAP,
    RESTORE_GAP,
    failover_offset,
    restore_index,
    serial_of,
)
from node.ledger.tables import MemoryStorage
from tests.node.storage.parts import sale


def test_N1_reference_offset_changes_rrn_and_approval_code_but_not_the_index():
    """After a failover gap, a payment gets new reference numbers but keeps its log index."""
    (plain,) = apply_payload(MemoryStorage(), 3, encode_batch(1, (sale(1),)))
    storage, payload = MemoryStorage(), encode_batch(1, (sale(1),), reference_offset=FAILOVER_GAP)
    (shifted,) = apply_payload(storage, 3, payload)
    assert (plain.rrn, shifted.rrn) == ("000000003000", "008000003000")
    assert shifted.approval_code != plain.approval_code
    assert shifted.index == 3
    assert verify(storage) == replay_and_compare(storage, [(3, payload)]) == []


def test_N2_log_format_4_does_not_skip_reference_numbers_after_a_failover():
    """The older log format 4 cannot store the reference number gap of a forced failover."""
    assert failover_offset(3, log_format=4) == 0
    assert encode_batch(7, (), log_format=4) == msgspec.msgpack.encode((4, 7, ()))
    with pytest.raises(ValueError, match="format 4"):
        encode_batch(7, (), log_format=4, reference_offset=1)


@pytest.mark.parametrize(("age_ms", "extra"), [(-5, 0), (5, 5), (2**50, AGE_GAP_MAX)])
def test_N4_restore_index_skip_grows_with_backup_age_up_to_a_limit(age_ms, extra):
    """The older a backup, the more payment reference numbers a restore skips, up to a cap."""
    assert restore_index(9, age_ms) == 9 + RESTORE_GAP + extra


@pytest.mark.parametrize("seed", range(50))
def test_reference_number_ranges_never_overlap_across_random_failovers_and_restores(seed):
    """Payment reference numbers are never reused across random forced failovers and restores.

    The backup misses up to seven discarded replicas, and each history loses its tail.
    """
    rng = random.Random(seed)
    index = discarded = unseen = known = issued = 0
    for _ in range(20):
        assert index + 1 + failover_offset(discarded) > issued
        kept = index + rng.randrange(2**31)
        index = kept + rng.choice((0, 1, FAILOVER_GAP))
        issued = index + failover_offset(discarded)
        more = rng.randint(1, 5)
        if unseen + more > 7 or rng.random() < 0.5:
            known, unseen = max(known, kept + failover_offset(discarded)), 0
        else:
            known = max(known, kept + failover_offset(discarded - unseen))
        if rng.random() < 0.7:
            index, discarded, unseen = kept, discarded + more, unseen + more
        else:
            index, discarded, unseen = restore_index(known, rng.randrange(2**31)), 0, 0
            known = index


def test_serial_of_accepts_only_twelve_hexadecimal_digits():
    """A payment reference number is parsed only if it is exactly twelve hexadecimal digits."""
    rng = random.Random(1)
    for serial in (rng.randrange(16**9) for _ in range(100)):
        assert serial_of(f"{serial:09X}FFF") == serial_of(f"{serial:09x}000") == serial
    for text in (
        "",
        "00000000300",
        "0000000030000",
        "0x0000003000",
        "0000_0003000",
        "00000000300G",
    ):
        with pytest.raises(ValueError, match="12 hexadecimal digits"):
            serial_of(text)
