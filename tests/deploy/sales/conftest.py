import pytest

from tests.deploy.sales.shop import open_shop


@pytest.fixture(params=["embedded", "postgres"])
def shop(request, tmp_path):
    dsn = request.getfixturevalue("database") if request.param == "postgres" else ""
    with open_shop(tmp_path, dsn) as opened:
        yield opened
