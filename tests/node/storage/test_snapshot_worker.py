"""The process that verifies a large snapshot shares its node's log."""

from node.storage import snapshot_check
from tests.node.storage.parts import WAIT_S, settled_and_flushed


def test_snapshot_verification_worker_prints_no_error_for_an_intact_file(
    tmp_path, monkeypatch, capfd
):
    monkeypatch.setattr(snapshot_check, "INLINE_BYTES", 0)
    store, _, entries = settled_and_flushed(tmp_path, 3)
    assert store.make_snapshot().result(WAIT_S).index == entries[-1].index
    assert capfd.readouterr().err == ""
