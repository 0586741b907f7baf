"""The commands of docs/acquirers.md, on a local cluster with test acquirers."""

import csv
import json
from contextlib import closing

import pytest

from deploy.acquirer.storage import iterate_entries
from deploy.clusters.acquirer_status import summarise_acquirers
from deploy.local.program import recorded
from deploy.state import PROJECT
from tests.deploy.runbooks import Checkout, await_state, command_blocks, prevent_unplanned_failovers

pytestmark = pytest.mark.soak


def test_documented_trial_shows_each_response_code_and_leaves_no_process(tmp_path):
    block = command_blocks((PROJECT / "docs/acquirers.md").read_text())[0]
    up, approve, status, lose, time_out, reset, stop, refuse, restart, export, reconcile, down = (
        block.splitlines()
    )
    with closing(Checkout(tmp_path)) as checkout:
        prevent_unplanned_failovers(tmp_path)
        checkout.shell(up)
        cluster = checkout.cluster("renewed-acquirers")
        assert "response 00" in checkout.shell(approve)
        assert "cards" in checkout.shell(status)

        declined = checkout.shell(f"{lose}\n{time_out}", status=1)
        assert "response 68" in declined
        assert "by phone" in declined
        checkout.shell(reset)
        await_state(cluster, lambda view: not summarise_acquirers(view)[0].queued)

        declined = checkout.shell(f"{stop}\n{refuse}", status=1)
        assert "response 91" in declined
        assert "take cash" in declined
        alarms = json.loads(checkout.shell("set +x; ./kessai status --json").partition("\n")[2])
        assert ("acquirer-down", "debit") in [
            (each["code"], each["subject"]) for each in alarms["alarm_details"]
        ]
        checkout.shell(restart)
        await_state(cluster, lambda view: not summarise_acquirers(view)[1].nodes_down)

        checkout.shell(f"{export}\n{reconcile}")
        rows = csv.DictReader((tmp_path / "cards.csv").read_text().splitlines())
        assert [(row["type"], row["amount"]) for row in rows] == [
            ("SALE", "4980"),
            ("SALE", "1200"),
            ("REVERSAL", "1200"),
        ]
        checkout.shell(down)
        assert not [each.name for each in recorded(cluster.root) if each.running()]


def test_books_outlive_a_kill_and_a_restore_of_the_ledger(tmp_path):
    with closing(Checkout(tmp_path)) as checkout:
        text = (tmp_path / "deploy/topologies/one-site-3node.toml").read_text()
        table = f'name = "cards"\naddress = "{checkout.host}:7901"\nservices = ["credit"]'
        (tmp_path / "mine.toml").write_text(f"{text}\n[[acquirers]]\n{table}\nsimulated = true\n")
        checkout.shell(
            "./kessai up -t mine.toml; ./kessai pay --service credit --amount 100\n"
            "./kessai backup run --once --to backups --recipient $(./kessai backup keygen key.txt)"
        )
        (root,) = tmp_path.glob(".kessai/clusters/*")
        cluster = checkout.cluster(root.name)
        cluster.kill(["cards"])
        checkout.shell(
            "./kessai down\n"
            "./kessai backup restore -t mine.toml backups --identity key.txt --replace"
        )
        await_state(cluster, lambda view: summarise_acquirers(view)[0].state == "up")
        checkout.shell("./kessai pay --service credit --amount 200")
        entries = list(iterate_entries(cluster.acquirer_folder("cards")))
        assert [each.amount for each in entries] == [100, 200]
        checkout.shell("./kessai down")
