"""Held messages on real clusters of both engines, through restarts, a restore and an upgrade."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from deploy.clusters.acquirer_status import summarise_acquirers
from deploy.operations.alarms import alarms
from deploy.state import PROJECT
from tests.deploy.backup.test_disasters import terminal
from tests.deploy.reconciliation.test_reconcile_live import TERMINALS, paying, reconcile, start
from tests.deploy.released_code import install, install_release
from tests.deploy.runbooks import Runbook, await_state
from tests.postgres_server import PostgresServer
from tests.waiting import until

pytestmark = pytest.mark.soak

REFUNDS = 12


@pytest.fixture(params=["embedded", "postgres"])
def topology(request, checkout, tmp_path):
    """The text of a topology with three nodes."""
    if request.param == "embedded":
        yield checkout.one_site()
        return
    with PostgresServer(tmp_path / "postgres") as server:
        yield checkout.one_site(server)


def read_json(checkout, command):
    checkout.shell(f"./kessai {command} --json > result.json")
    return json.loads((checkout.root / "result.json").read_text())


def sell(cluster):
    def pay(number):
        with terminal(cluster, f"R{number}") as client:
            return client.sale(5000, "tok-card").key

    with ThreadPoolExecutor(REFUNDS) as threads:
        return list(threads.map(pay, range(REFUNDS)))


def refund(cluster, keys):
    with terminal(cluster, "DESK") as client:
        assert all(client.refund(key, 2000).approved for key in keys)


def await_queue(cluster, *, queued, held):
    """Wait for these counts, and for the alarm to be active exactly if a message is held."""

    def is_reached(view):
        counts = [(each.queued, each.held) for each in summarise_acquirers(view)]
        is_raised = any(each.kind == "acquirer-rejected" for each in alarms(view))
        return view.serving and counts == [(queued, held)] and is_raised == bool(held)

    await_state(cluster, is_reached)


def test_rejected_refunds_are_held_until_an_operator_resolves_them(checkout, topology):
    start(checkout, topology)
    cluster = checkout.cluster("one-site")
    keys = sell(cluster)
    checkout.shell("./kessai acquirer simulate cards --reject-rate 1")
    refund(cluster, keys)
    await_queue(cluster, queued=0, held=REFUNDS)
    checkout.shell("./kessai acquirer simulate cards --reset")

    cluster.kill(["a1", "a2", "a3"])
    checkout.shell("./kessai up -t own.toml")
    await_queue(cluster, queued=0, held=REFUNDS)
    first, *_ = read_json(checkout, "acquirer held")["held"]
    checkout.shell(f"./kessai acquirer dismiss {first['rrn']} --reason 'refunded in cash'")
    if "[postgres]" not in topology:
        checkout.shell(
            "recipient=$(./kessai backup keygen key.txt)\n"
            "./kessai backup run --once --to backups --recipient $recipient; ./kessai down\n"
            "./kessai backup restore -t own.toml backups --identity key.txt --replace"
        )
    await_queue(cluster, queued=0, held=REFUNDS - 1)

    resend = 'kessai acquirer resend --acquirer cards --code 57 --reason "contract corrected"'
    Runbook("acquirer-down", (), checkout).inline(resend)
    await_queue(cluster, queued=0, held=0)
    decisions = read_json(checkout, "acquirer held --history")["decisions"]
    assert [each["action"] for each in decisions] == ["dismiss"] + ["resend"] * (REFUNDS - 1)
    assert all(each["operator"].startswith("operator/") for each in decisions)
    findings = reconcile(checkout, status=1)["findings"]
    assert [(e["category"], e["rrn"]) for e in findings] == [("dismissed", first["payment_rrn"])]
    checkout.shell("./kessai audit; ./kessai down -t own.toml")


def test_stop_and_start_from_e60fadf_loses_no_payment_and_no_queued_message(checkout, topology):
    install_release(checkout, "e60fadf")
    start(checkout, topology)
    cluster = checkout.cluster("one-site")
    keys = sell(cluster)
    install(checkout, PROJECT)
    checkout.shell("./kessai restart cards; ./kessai acquirer simulate cards --defer-rate 1")
    refund(cluster, keys)
    await_queue(cluster, queued=REFUNDS, held=0)
    assert {each.log_format_max for each in cluster.statuses().values()} == {6}

    checkout.shell("./kessai stop a1 a2 a3; ./kessai up -t own.toml")
    with paying(cluster) as approvals:
        until(lambda: len(approvals) > TERMINALS, "payments are approved")
        assert {each.log_format for each in cluster.statuses().values()} == {6}
        checkout.shell("./kessai acquirer simulate cards --defer-rate 0 --reject-rate 1")
        await_state(cluster, lambda view: any(a.kind == "acquirer-rejected" for a in alarms(view)))
        assert summarise_acquirers(cluster.view())[0].queued >= REFUNDS
        checkout.shell("./kessai upgrade finish")
        await_state(cluster, lambda view: summarise_acquirers(view)[0].held >= REFUNDS)
    await_state(cluster, lambda view: not summarise_acquirers(view)[0].queued)
    checkout.shell(
        "./kessai acquirer simulate cards --reset\n"
        "./kessai acquirer resend --acquirer cards --reason upgraded"
    )
    await_queue(cluster, queued=0, held=0)

    result = reconcile(checkout, status=0)
    assert (result["findings"], result["payments"] >= len(approvals) + REFUNDS) == ([], True)
    books = (checkout.root / "cards.csv").read_text()
    assert books.count(",REFUND,2000,00,") == REFUNDS
    assert all(f"{each.rrn},,SALE," in books for each in approvals)
    checkout.shell("./kessai audit; ./kessai down -t own.toml")
