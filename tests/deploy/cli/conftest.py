"""The payment commands use the same fake server as the load tests."""

from tests.loadtest.conftest import cli_harness, fake_api  # noqa: F401
