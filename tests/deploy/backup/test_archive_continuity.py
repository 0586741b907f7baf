"""Archiving continues after a late reversal, and after a correction of the ledger's time."""

import json
from contextlib import nullcontext

import pytest

from deploy.backup import BackupError
from node.ledger.clock import correction_command
from node.ledger.commands import Outcome, Service, Type
from tests.deploy.backup import archiving
from tests.node.ledger.harness import DATE, approved
from tests.node.ledger.retained_days import DAY_MS

cluster = archiving.cluster


def trade_and_archive(cluster, dates):
    """Trade on some dates that the ledger notes, then make one pass."""
    for _ in range(dates):
        cluster.trade()
        cluster.order(days=35)
    cluster.new_archiver().run_once()


def test_a_late_reversal_is_archived_with_its_payment_and_never_runs_again(cluster):
    sale = approved(cluster.do(Service.CREDIT, Type.SALE, terminal="T2")).key
    cluster.age()
    assert cluster.archiver().run_once().covers(sale)
    reversal = cluster.command(Service.CREDIT, Type.REVERSAL, of=sale, terminal="T2", date=DATE)
    approved(*cluster.apply(reversal))
    approved(cluster.do(0, Type.CLOSE, terminal="T2"))
    trade_and_archive(cluster, 36)
    assert cluster.apply(reversal)[0].outcome == Outcome.ARCHIVED
    found = json.loads(cluster.read("find", sale, "--json").stdout)
    assert [each["key"] for each in found["follow_ups"]] == [reversal.key]
    cluster.assert_consistent()


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("wrong_days", [365, -365])
def test_a_corrected_time_costs_at_most_one_date_and_retention_continues(cluster, wrong_days):
    sales = cluster.trade(36)
    cluster.archiver().run_once()
    today = cluster.today
    cluster.now_ms += wrong_days * DAY_MS
    sales.append(approved(cluster.do(Service.CREDIT, Type.SALE, date=today)).key)
    with pytest.raises(BackupError, match="in the future") if wrong_days < 0 else nullcontext():
        cluster.new_archiver().run_once()
    cluster.now_ms -= wrong_days * DAY_MS
    cluster.apply(correction_command(cluster.now_ms))
    assert cluster.keys() >= set(sales[2:])
    trade_and_archive(cluster, 2)
    assert cluster.keys() & set(sales) == set(sales[3:])
    assert [cluster.read("find", key).exit_code for key in sales[:3]] == [0, 0, 0]
    assert not cluster.alarms()
    cluster.assert_consistent()
