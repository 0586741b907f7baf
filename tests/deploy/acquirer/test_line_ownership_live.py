"""On real processes: which ledger reaches a real acquirer, and with which reference numbers."""

import re
import shutil
from contextlib import closing

import pytest

from node.ledger.references import RESTORE_GAP, serial_of
from tests.deploy.runbooks import Checkout, prevent_unplanned_failovers

pytestmark = pytest.mark.soak

RESTORE = "./kessai backup restore backups --identity key.txt"
EXEMPTION = 'without_acquirer = ["unionpay"]'


def write_topologies(checkout, folder):
    """Writes `none.toml`, and `real.toml` with a real acquirer at a closed loopback port."""
    prevent_unplanned_failovers(folder)
    text = (folder / "deploy/topologies/one-site-3node.toml").read_text()
    table = f'name = "cards"\naddress = "{checkout.host}:7901"\nservices = ["credit"]'
    (folder / "none.toml").write_text(text)
    (folder / "real.toml").write_text(f"{EXEMPTION}\n{text}\n[[acquirers]]\n{table}\n")


def next_serial(checkout):
    """Makes a payment that the ledger decides, and returns its reference serial."""
    receipt = checkout.shell("./kessai pay --service unionpay --amount 100 --json")
    return serial_of(re.search(r'"rrn": *"(\w{12})"', receipt)[1])


def test_reference_numbers_rise_through_a_restore_and_a_new_ledger(tmp_path):
    with closing(Checkout(tmp_path)) as checkout:
        write_topologies(checkout, tmp_path)
        checkout.shell("./kessai up -t real.toml")
        first = next_serial(checkout)
        assert first > RESTORE_GAP
        checkout.shell(
            "./kessai backup run --once --to backups --recipient $(./kessai backup keygen key.txt)"
        )
        checkout.shell("./kessai down")
        (root,) = tmp_path.glob(".kessai/clusters/*")
        assert "would consume" in checkout.shell("./kessai up -t real.toml+acquirers", status=1)

        shutil.rmtree(root / "data")  # only the backup now knows where the numbers started
        refusal = checkout.shell(f"{RESTORE} -t real.toml --read-only", status=1)
        assert "--allow-real-acquirers" in refusal
        checkout.shell(f"{RESTORE} -t real.toml")
        restored = next_serial(checkout)
        assert restored > first

        checkout.shell("./kessai down")
        shutil.rmtree(root / "data")
        assert "--after-reference" in checkout.shell(
            "./kessai up -t real.toml --new-ledger", status=1
        )
        checkout.shell(f"./kessai up -t real.toml --new-ledger --after-reference {restored:09X}000")
        assert next_serial(checkout) > restored

        checkout.shell("./kessai down")
        shutil.rmtree(root / "data")
        checkout.shell(f"{RESTORE} -t none.toml --read-only; ./kessai down")
        assert "restored copy" in checkout.shell("./kessai up -t real.toml", status=1)
        checkout.shell("./kessai up -t real.toml --allow-real-acquirers; ./kessai down")
