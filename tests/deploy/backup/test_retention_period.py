"""Parsing the retention period of `kessai backup run --keep`."""

import pytest

from deploy.cli.backup import parse_retention
from deploy.inputs.values import InputError
from tests.deploy.backup.replicas import DAY_S


@pytest.mark.parametrize("text", ["6M", "6 M", "\uff16\uff2d", "1M15d"])
def test_retention_period_with_a_capital_m_is_refused_as_ambiguous(text):
    """A backup retention period with the unit `M` is refused: it may mean months or minutes."""
    with pytest.raises(InputError, match="months or minutes"):
        parse_retention(text)


@pytest.mark.parametrize(
    ("text", "seconds", "warns"),
    [
        ("6m", 186 * DAY_S, True),
        ("1m15d", 46 * DAY_S, True),
        ("6min", 360, False),
        ("1h30m", 5400, False),
        ("6m30s", 390, False),
    ],
)
def test_ambiguous_backup_retention_period_warns_and_uses_the_longer_meaning(text, seconds, warns):
    """A backup retention period such as `6m` is read as months, not minutes, with a warning."""
    warnings = []
    assert parse_retention(text, warnings.append) == seconds
    assert bool(warnings) == warns
