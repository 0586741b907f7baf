"""The in-memory ledger fixture, which is audited after each test."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.node.ledger.desk import Desk


@pytest.fixture
def desk() -> Iterator[Desk]:
    """An empty ledger, which must pass the audit after the test."""
    desk = Desk()
    yield desk
    desk.adds_up()
