"""The payment commands use the same fake server as the load tests."""

from tests.loadtest.conftest import centre, shop  # noqa: F401
