"""Fixtures: a fake settlement API, a CLI harness for it, and a sample drill's evidence."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtest.drills.definition.drill import Drill, catalogue
from loadtest.drills.verdict import record
from loadtest.reports.build import build
from loadtest.reports.model import DrillReport
from tests.loadtest.fake_api import CliHarness, FakeSettlementApi
from tests.loadtest.sample_drill import write_sample_drill


@pytest.fixture
def fake_api() -> Iterator[FakeSettlementApi]:
    with FakeSettlementApi() as fake_api:
        yield fake_api


@pytest.fixture
def cli_harness(
    fake_api: FakeSettlementApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> CliHarness:
    for module in ("loadtest.cli.load", "deploy.cli.pay"):
        monkeypatch.setattr(f"{module}.STATE", tmp_path)
    return CliHarness(fake_api, tmp_path)


@pytest.fixture(scope="session")
def drill_evidence(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The sealed evidence of the sample drill. It is shared, so tests must not change it."""
    return write_sample_drill(tmp_path_factory.mktemp("played") / "leader-crash")


@pytest.fixture(scope="session")
def drill_report(drill_evidence: Path) -> DrillReport:
    return build(record.read(drill_evidence))


@pytest.fixture(scope="session")
def built_in_drills() -> tuple[Drill, ...]:
    """The catalogue, loaded once because validating every drill takes about a second."""
    return tuple(catalogue())
