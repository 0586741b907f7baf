"""A test need not close the stores that it opens."""

from collections.abc import Iterator

import pytest

from tests.node.storage.parts import OPENED


@pytest.fixture(autouse=True)
def closed_stores() -> Iterator[None]:
    """Close every store that `opened` started during the test."""
    yield
    while OPENED:
        OPENED.pop().close()
