"""Ledger exports leave only whole files."""

import errno
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from loadtest.runs import exports


def test_export_that_fills_the_disk_frees_it_for_the_verdict(tmp_path, monkeypatch):
    def fill_disk(lines):
        yield from lines
        raise OSError(errno.ENOSPC, "No space left on device")

    node = SimpleNamespace(export=lambda timeout_s: ["row"])
    monkeypatch.setattr(exports, "Control", lambda _: nullcontext(node))
    assert exports.export_ledgers(tmp_path, {"whole": None}) == {}
    with pytest.raises(OSError, match="No space"):
        exports.export_ledgers(tmp_path, {"partial": None}, fill_disk)
    assert [each.name for each in tmp_path.iterdir()] == ["ledger-whole.ndjson"]
