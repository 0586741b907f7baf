"""Payments that are lost with the disks of failed servers."""

import pytest

from deploy.topology import find
from loadtest.availability.assumptions import YEAR_S
from loadtest.availability.estimate import Model
from loadtest.availability.measurements import MeasuredTopology, save_measurements
from loadtest.availability.rules import QuorumLogRules
from tests.loadtest.availability.test_command import run
from tests.loadtest.availability.test_model import HOUR, only, server_failures
from tests.loadtest.availability.topologies import sized

SHARE = 0.1


def solve(topology, values):
    """Losses per year, payments lost per year, and the share of time on a single disk."""
    values = values | {"disk.share": SHARE}
    model = Model(QuorumLogRules(topology), values)
    shares, counts = model.chain.solve(values)
    alone = model.single_copy_s(shares) / YEAR_S
    return model.loss_events(counts, values), model.lost_payments(counts, values), alone


@pytest.mark.parametrize(("nodes", "copies", "disks"), [(1, 1, 1), (2, 1, 1), (2, 2, 2)])
def test_modelled_data_loss_in_one_site_matches_the_closed_forms(nodes, copies, disks):
    """The availability model's data loss for one site equals the exact formula."""
    values, q = server_failures(20, 10 * HOUR)
    # The share of time in which one running server is the last with every payment.
    last = {(1, 1): 1 - q, (2, 1): 2 * q * (1 - q) - q**2 * (1 - q), (2, 2): 2 * q * (1 - q)}
    events, lost, alone = solve(sized("one-site-3node", nodes, copies_min=copies), values)
    assert events == pytest.approx(last[nodes, copies] * 20 * SHARE**disks, rel=1e-6)
    assert lost == pytest.approx(events * 10 * 150)  # what the backup lacks
    assert alone == pytest.approx(last[nodes, copies] if copies == 1 else 0, rel=1e-6)


def test_disk_loss_on_the_last_server_loses_all_payments_that_the_standby_lacks():
    """In the availability model, losing the only disk loses all unreplicated payments."""
    values = only(node__per_year=4, link__per_year=3, link__duration_s=6 * HOUR)
    events, lost, alone = solve(sized("renewed-3node", 2, copies_min=1), values)
    assert events == pytest.approx(alone * 4 * SHARE, rel=0.01)
    assert lost == pytest.approx(events * 6 * HOUR * 150, rel=0.01)
    _, with_three, never_alone = solve(find("renewed-3node"), values)
    assert (never_alone, with_three < lost / 100) == (0, True)


def test_modelled_maintenance_destroys_no_disk():
    """The availability model never counts planned maintenance as data loss."""
    events, _, alone = solve(
        sized("one-site-3node", 2, copies_min=1), only(maintenance__per_year=9)
    )
    assert (events, alone > 0) == (0, True)


@pytest.mark.parametrize("copies", [1, 2])
def test_availability_output_warns_of_a_single_disk_only_with_one_copy(tmp_path, copies):
    """The availability estimate warns of single-disk risk only if one copy is enough to commit."""
    pair = MeasuredTopology("pair", sized("one-site-3node", 2, copies_min=copies), {})
    save_measurements(tmp_path / "measurements.json", [pair])
    output = run("--results", tmp_path, "-t", "pair", "--details").stdout
    assert ("on a single disk" in output) is (copies == 1)
    assert all(each in output for each in ("one loss in", "disk loss accounts", "long-run mean"))
