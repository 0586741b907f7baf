"""A payment centre in memory, a shop with commands for it, and a drill that was never played."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtest.drills import record
from loadtest.reports.build import build
from loadtest.reports.model import DrillReport
from tests.loadtest.fake_centre import FakeCentre, Shop
from tests.loadtest.told_drill import play


@pytest.fixture
def centre() -> Iterator[FakeCentre]:
    with FakeCentre() as centre:
        yield centre


@pytest.fixture
def shop(centre: FakeCentre, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    for module in ("loadtest.cli.load", "deploy.cli.pay"):
        monkeypatch.setattr(f"{module}.STATE", tmp_path)
    return Shop(centre, tmp_path)


@pytest.fixture(scope="session")
def played(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Its evidence, to look at only."""
    return play(tmp_path_factory.mktemp("played") / "leader-crash")


@pytest.fixture(scope="session")
def told(played: Path) -> DrillReport:
    return build(record.read(played))
