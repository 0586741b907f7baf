import os
from contextlib import closing

import pytest

from tests.deploy.backup.replicas import BackupHarness


@pytest.fixture(autouse=True)
def no_aws_settings(monkeypatch):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def harness(tmp_path):
    with closing(BackupHarness(tmp_path)) as made:
        yield made
