"""Startup distinguishes damage from the torn pages of a power loss and from an unknown format."""

import os

import pytest

from node.storage import StoreCorrupt
from node.storage.pages import PAGE_BYTES
from tests.node.storage.parts import DATABASE, crash_image, flip, log, opened, reopened, settle

SECTOR_BYTES = 512
ENTRIES = log(6, commands=20)


@pytest.fixture
def disks(tmp_path):
    """A crashed disk with entries in its write-ahead log, and its database after a checkpoint."""
    store, listener, _ = opened(tmp_path / "live")
    settle(store, listener, ENTRIES[:3])
    store.close()
    store, listener, _ = opened(tmp_path / "live")
    settle(store, listener, ENTRIES[3:])
    crashed = crash_image(tmp_path / "live", tmp_path / "crashed")
    store.close()
    twin = crash_image(crashed, tmp_path / "twin")
    reopened(twin)
    return crashed, (twin / DATABASE).read_bytes()


def page_offsets(crashed, checkpointed, *, is_changed):
    """Return the offsets of the database pages that a checkpoint changed, or left unchanged."""
    before = (crashed / DATABASE).read_bytes()
    return [
        at
        for at in range(0, len(before), PAGE_BYTES)
        if (before[at : at + PAGE_BYTES] != checkpointed[at : at + PAGE_BYTES]) == is_changed
    ]


def test_torn_page_is_repaired_from_the_write_ahead_log(disks):
    crashed, checkpointed = disks
    torn = page_offsets(crashed, checkpointed, is_changed=True)
    assert torn
    with (crashed / DATABASE).open("r+b") as file:
        for at in torn:
            os.pwrite(file.fileno(), checkpointed[at : at + SECTOR_BYTES], at)
    assert reopened(crashed).end == ENTRIES[-1]
    assert (crashed / DATABASE).read_bytes() == checkpointed


def test_store_refuses_to_open_if_a_damaged_page_has_no_copy_in_the_write_ahead_log(disks):
    crashed, checkpointed = disks
    flip(crashed / DATABASE, page_offsets(crashed, checkpointed, is_changed=False)[-1] + 100)
    with pytest.raises(StoreCorrupt):
        reopened(crashed)


@pytest.mark.parametrize("offset", range(60, 64))
def test_flipped_bit_in_the_format_version_is_reported_as_corruption(tmp_path, offset):
    reopened(tmp_path)
    flip(tmp_path / DATABASE, offset, 2)
    with pytest.raises(StoreCorrupt):
        reopened(tmp_path)
