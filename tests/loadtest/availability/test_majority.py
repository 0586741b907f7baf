"""The majority quorum over three locations, against closed forms."""

import json
from math import comb

import pytest
from hypothesis import given
from hypothesis import strategies as st

from deploy.inputs.values import InputError
from deploy.topology import DEFAULT
from loadtest.availability import chain
from loadtest.availability.assumptions import YEAR_S
from loadtest.availability.estimate import Model
from loadtest.availability.majority import MajorityRules, layout, parse_layout
from tests.loadtest.availability.test_command import run
from tests.loadtest.availability.test_model import (
    HOUR,
    downtime_s,
    only,
    seeded,
    server_failures,
)


@pytest.fixture
def untruncated(monkeypatch):
    monkeypatch.setattr(chain, "_NEGLIGIBLE", 0)


def unavailability(values, counts=(2, 2, 1)):
    return downtime_s(layout(counts), values, MajorityRules) / YEAR_S


def share_down(per_year, duration_s):
    return server_failures(per_year, duration_s)[1]


@pytest.mark.parametrize("counts", [(1, 1, 1), (2, 2, 1)])
@pytest.mark.parametrize("per_year", [2, 300])
def test_modelled_server_failures_match_the_binomial_tail(untruncated, counts, per_year):
    """For a majority quorum, modelled downtime equals the chance that most servers are down."""
    (values, q), n = server_failures(per_year, 20 * HOUR), sum(counts)
    expected = sum(comb(n, k) * q**k * (1 - q) ** (n - k) for k in range(n // 2 + 1, n + 1))
    assert unavailability(values, counts) == pytest.approx(expected, rel=1e-6)


def test_site_outages_stop_payments_only_when_two_overlap(untruncated):
    """In the model, a majority quorum over three locations is down only if two sites are."""
    values, s = only(site__per_year=5, site__duration_s=9 * HOUR), share_down(5, 9 * HOUR)
    assert unavailability(values) == pytest.approx(3 * s**2 - 2 * s**3, rel=1e-6)


def test_one_server_failure_stops_a_majority_layout_during_site_maintenance():
    """In the model, a majority quorum with one site in maintenance survives no server failure."""
    values, q = server_failures(2, 4 * HOUR)
    values |= {"standby_maintenance.per_year": 1, "standby_maintenance.duration_s": 8 * HOUR}
    # It starts on a healthy cluster, so a server is down for 8 / (8 + 4) of its usual share.
    expected = 8 * HOUR / YEAR_S * 3 * q * 8 / 12
    assert unavailability(values) == pytest.approx(expected, rel=0.02)


def test_link_failure_stops_a_majority_layout_only_if_the_third_location_is_down():
    """In the model, a majority quorum survives a cut link while the third location is up."""
    values = only(link__per_year=1, site__per_year=1)
    link = site = share_down(1, 4 * HOUR)
    assert unavailability(only(link__per_year=1)) == 0
    assert unavailability(values) == pytest.approx(link * site + 3 * site**2, rel=0.01)


def test_disaster_during_a_link_failure_loses_no_payment():
    """In the model, a majority quorum loses no data if a site is destroyed while a link is cut."""
    model = Model(
        MajorityRules(layout()), values := only(disaster__per_year=1e-3, link__per_year=9)
    )
    assert model.lost_payments(model.chain.solve(values)[1], values) < 1e-6


def test_destruction_of_every_location_loses_payments_since_the_last_backup(untruncated):
    """The modelled data loss rate matches the chance that all three sites are destroyed."""
    values = only(disaster__per_year=1, disaster__duration_s=100 * HOUR)
    model, d = Model(MajorityRules(layout()), values), share_down(1, 100 * HOUR)
    events = model.loss_events(model.chain.solve(values)[1], values)
    assert events == pytest.approx(3 * d**2, rel=0.05)


@pytest.mark.soak(ci=True)
def test_majority_layout_uses_the_election_time_measured_for_the_reviewed_design():
    """The modelled majority-quorum alternative borrows Kessai's measured election time."""
    arguments = ("-t", "renewed-3node", "-t", "majority-2+2+1")
    design, found = json.loads(run(*arguments, "--json").stdout)["estimates"]
    assert (design["modelled_only"], found["modelled_only"]) == (False, True)
    assert design["inputs"]["failover.leader_s"]["measured"]
    assert not any(each["measured"] for each in found["inputs"].values())
    election_s = design["inputs"]["failover.leader_s"]["value"]
    times = [found["inputs"][f"failover.{k}_s"]["value"] for k in ("leader", "site", "standby")]
    assert times == [election_s, election_s, 0]
    short = run("-t", "2+2+1").stdout
    assert "modelled only" in short
    assert short == run("-t", "majority-2+2+1").stdout


def test_error_for_a_three_site_topology_file_suggests_the_majority_layout(tmp_path):
    """The availability command points to its majority-quorum model if given three sites."""
    node = (
        '{ name = "c1", terminals = "127.0.0.1:1", peers = "127.0.0.1:2", metrics = "127.0.0.1:3" }'
    )
    third = f'\n[[sites]]\nname = "c"\nnodes = [{node}]\n'
    (file := tmp_path / "three.toml").write_text(DEFAULT.read_text() + third)
    assert "-t majority-2+2+1" in run("-t", file).stderr


@seeded
@given(st.lists(st.integers(0, 7), min_size=2, max_size=4), st.sampled_from(["+", "＋"]))
def test_majority_layout_name_needs_three_server_counts_from_1_to_5(counts, plus):
    """A majority-quorum layout such as `2+2+1` needs three server counts, each from 1 to 5."""
    name = plus.join(map(str, counts))
    if len(counts) == 3 and all(1 <= each <= 5 for each in counts):
        assert [len(site.nodes) for site in parse_layout(name).sites] == counts
    else:
        with pytest.raises(InputError, match="three locations"):
            parse_layout(name)
    assert parse_layout(f"{name}.toml") is None
