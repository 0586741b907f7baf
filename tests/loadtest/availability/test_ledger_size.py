"""Repair times that follow from the ledger's size."""

import pytest
from click.testing import CliRunner

from deploy.inputs.values import InputError
from deploy.topology import find
from loadtest.availability import page
from loadtest.availability.assumptions import load_assumptions
from loadtest.availability.estimate import estimate
from loadtest.cli.availability import availability

DEFAULTS = load_assumptions()
RATE = {"bytes_per_record": 250, "rebuild_bytes_per_s": 25_000}  # 100 records a second
NAME = "one-site-3node"


def estimated(**tables):
    return estimate(NAME, find(NAME), DEFAULTS.with_tables(tables), {})


@pytest.mark.parametrize("size", [{"records": 25_920_000}, {"days_online": 2}])
def test_a_ledger_size_equals_longer_repairs_of_servers_and_destroyed_sites(size):
    rebuild_s = 25_920_000 / 100  # two days at 150 payments/s
    aged = estimated(ledger=size | RATE | {"rebuild_share": 0.5, "measured": "our drill"})
    by_hand = estimated(
        node={"duration_s": DEFAULTS.node.duration_s + rebuild_s / 2},
        disaster={"duration_s": DEFAULTS.disaster.duration_s + rebuild_s},
    )
    assert aged.downtime_s == pytest.approx(by_hand.downtime_s)
    assert aged.lost_payments == pytest.approx(by_hand.lost_payments)
    used = aged.inputs["ledger.rebuild_s"]
    assert (used.value, used.measured) == (rebuild_s, False)
    assert "ledger.rebuild_s" in [each.input for each in aged.sensitivity]


def test_without_a_size_the_ledger_table_has_no_effect():
    found = estimated(ledger=RATE)
    assert found == estimated()
    assert not [key for key in found.inputs if key.startswith("ledger.")]


@pytest.mark.parametrize("table", [{"records": -1}, {"rebuild_bytes_per_s": 0}])
def test_an_impossible_size_or_rate_is_refused(table):
    with pytest.raises(InputError, match=next(iter(table))):
        DEFAULTS.with_tables({"ledger": table})


@pytest.mark.parametrize("table", ["ledger", f"topology.{NAME}.ledger"])
def test_the_output_and_the_page_state_the_assumed_rebuild_time(tmp_path, table):
    file = tmp_path / "ours.toml"
    file.write_text(f"[{table}]\nrecords = 1_000_000_000\n")
    output = CliRunner().invoke(availability, [str(file), "-t", NAME, "--details"]).output
    assert "assumed: a server takes 2.48 h" in output
    assumptions = load_assumptions(file)
    found = estimate(NAME, find(NAME), assumptions.for_topologies(NAME), {})
    html = page.html_section([found], assumptions)
    assert html.count('id="input-ledger.rebuild_s"') == 1
    assert "1,000,000,000" in html
