"""A store that cannot get a thread says so, and does not accept writes in silence."""

import threading

import pytest

from node.storage import Store
from tests.node.storage.parts import reopened


def test_store_does_not_open_if_its_second_thread_cannot_start(tmp_path, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="new thread"):
            Store.open(tmp_path, node="a1")
    assert reopened(tmp_path).entries == (), "the lock was released"
