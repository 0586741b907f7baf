import sys

import pytest

from tests.loadtest.own_system.provoking import provoke
from tests.loadtest.own_system.shop import Shop

__all__ = ["provoke"]


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


@pytest.fixture
def in_process(monkeypatch, tmp_path):
    """Undo what loading a file does to this process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setitem(sys.modules, "kessai_system", None)
