import pytest

from tests.deploy.sales.harness import open_harness


@pytest.fixture(params=["embedded", "postgres"])
def harness(request, tmp_path):
    dsn = request.getfixturevalue("database") if request.param == "postgres" else ""
    with open_harness(tmp_path, dsn) as opened:
        yield opened
