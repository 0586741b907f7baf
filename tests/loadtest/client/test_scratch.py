"""Working storage on disk gives the results of that in memory, and leaves nothing behind."""

import resource
import shutil
import tempfile
from operator import itemgetter
from pathlib import Path
from random import Random

import psutil
import pytest

from loadtest.client.scratch import IN_MEMORY
from loadtest.client.scratch.disk import DiskScratch, ScratchError

Pair = tuple[str, int]


@pytest.mark.parametrize("seed", range(20))
def test_every_operation_equals_that_in_memory(tmp_path, seed):
    random = Random(seed)
    disk = DiskScratch(tmp_path, random.randrange(200), block_rows=random.randint(1, 9))
    rows = tuple((f"鍵{random.randrange(40)}", number) for number in range(seed**2))
    keys = [f"鍵{random.randrange(50)}" for _ in range(random.randrange(80))]
    key = itemgetter(0)
    for reverse in (False, True):
        expected = IN_MEMORY.sort(rows, Pair, key, reverse=reverse)
        assert list(disk.sort(rows, Pair, key, reverse=reverse)) == expected
    assert disk.look_up(keys, rows, int) == IN_MEMORY.look_up(keys, rows, int)
    members = disk.to_set(map(key, rows), str)
    assert [each in members for each in keys] == [each in dict(rows) for each in keys]
    partitions = disk.partition(rows, Pair, key)
    assert sum(map(len, partitions)) == len(rows)
    for pairs, own in zip(partitions, disk.partition(dict(rows), str, str), strict=True):
        assert list(pairs) == [row for row in rows if key(row) in own]


def test_stored_rows_can_be_read_like_a_tuple(tmp_path):
    rows = tuple(range(10))
    stored = DiskScratch(tmp_path, 10, block_rows=3).store(rows, int)
    for index in (0, 3, 9, -1, -10, slice(2, 8), slice(None, None, -2)):
        assert stored[index] == rows[index]
    with pytest.raises(IndexError):
        stored[10]
    assert rows + stored == stored + rows == rows * 2
    assert stored == DiskScratch(tmp_path, 10, block_rows=4).store(rows, int)
    for other in (rows[:-1], (*rows[:-1], 0)):
        assert stored != DiskScratch(tmp_path, 10, block_rows=3).store(other, int)


def test_files_have_no_name_and_are_closed_with_their_rows(tmp_path):
    rows = DiskScratch(tmp_path, 1000).sort(range(1000), int)
    assert list(tmp_path.iterdir()) == []
    descriptors = psutil.Process().num_fds()
    del rows
    assert psutil.Process().num_fds() < descriptors


def test_tmpdir_is_used_only_if_the_folder_is_full_or_cannot_be_written(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(
        shutil, "disk_usage", lambda path: usage._replace(free=10 if path == tmp_path else 99)
    )
    assert DiskScratch.near(tmp_path, 1, 10).directory == tmp_path
    assert DiskScratch.near(tmp_path, 1, 11).directory == Path(tempfile.gettempdir())
    assert DiskScratch.near(tmp_path, 1, 100) is None
    assert DiskScratch.near(tmp_path / "absent", 1, 1).directory == Path(tempfile.gettempdir())


def test_write_that_is_cut_short_raises_an_error_that_names_the_directory(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2**20, limits[1]))
    try:
        with pytest.raises(ScratchError, match=str(tmp_path)):
            DiskScratch(tmp_path, 1).store(["x" * 2**21], str)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
