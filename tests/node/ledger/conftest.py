"""The in-memory ledger fixture, which is audited after each test."""

from collections.abc import Iterator

import pytest

from tests.node.ledger.harness import LedgerHarness


@pytest.fixture
def harness() -> Iterator[LedgerHarness]:
    """An empty ledger, which must pass the audit after the test."""
    harness = LedgerHarness()
    yield harness
    harness.assert_consistent()
