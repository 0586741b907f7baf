import json

import pytest
from click.testing import CliRunner

from deploy.topology import FOLDER, find
from loadtest.availability.measurements import MeasuredTopology, Measurement, save_measurements
from loadtest.cli.availability import availability

MEASURED = {"measured": True, "estimated": False}


def run(*arguments):
    return CliRunner().invoke(availability, list(map(str, arguments)), catch_exceptions=False)


def inputs(*arguments):
    return json.loads(run(*arguments, "--json").stdout)["estimates"][0]["inputs"]


def test_only_values_from_a_measured_table_are_labelled_as_measured(tmp_path):
    """The availability estimate does not present assumed inputs as measurements."""
    file = tmp_path / "ours.toml"
    file.write_text('[node]\nduration_s = "２時間"\nmeasured = "障害記録"\n', encoding="cp932")
    found = inputs(file, "-t", "one-site-3node")
    assert found["node.duration_s"] == MEASURED | {"value": 7200, "source": "障害記録"}
    assert not found["node.per_year"]["measured"]


def test_assumptions_template_gives_the_same_estimate_as_the_defaults(tmp_path):
    (file := tmp_path / "ours.toml").write_text(run("--template").stdout)
    assert inputs(file, "-t", "one-site-3node") == inputs("-t", "one-site-3node")


@pytest.mark.soak(ci=True)
def test_an_estimate_that_omits_most_of_the_year_is_marked_as_unusable(tmp_path):
    """An availability estimate is marked "do not use" if its model leaves out likely states."""
    (file := tmp_path / "ours.toml").write_text('[node]\nper_year = 100\nduration_s = "3d"\n')
    output = run(file, "-t", "renewed-3node", "--details").stdout
    assert "do not use" in output
    assert "halved and doubled" not in output  # solving for those took minutes
    assert "do not use" not in run("-t", "renewed-3node").stdout


def test_estimate_takes_topologies_and_failover_times_from_review_results(tmp_path):
    """The availability estimate uses a review's failover times only for the same topology."""
    stored = MeasuredTopology("mine", find("one-site-3node"), {"leader": Measurement((7,))})
    save_measurements(tmp_path / "measurements.json", [stored])
    assert inputs("--results", tmp_path)["failover.leader_s"]["value"] == 7
    options = ("--results", tmp_path, "--details", "-t")
    assert "1 of 6 failover times are measured" in run(*options, "one-site-3node").stdout
    assert "6 of 6 failover times are assumed" in run(*options, "legacy-2node").stdout


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[nodes]\nper_year = 1", "did you mean 'node'"),
        ("[node]\nper_year = -1", "node.per_year: expected at least 0"),
        ("[site]\nduration_s = 0", "site.duration_s: expected at least 1"),
        ('[planned_stop]\nper_year = 366\nduration_s = "1d"', "planned_stop: per_year times"),
        ("node = 3", "node: expected a table"),
        ("", "holds no assumptions"),
    ],
)
def test_error_names_the_invalid_availability_assumption(tmp_path, text, message):
    (file := tmp_path / "ours.toml").write_text(text)
    result = run(file)
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.parametrize("text", ["", '{"format": 1, "topologies": []}', '{"format": 2}'])
def test_availability_command_refuses_an_invalid_measurements_file(tmp_path, text):
    (tmp_path / "measurements.json").write_text(text)
    assert "not the measurements of a review" in run("--results", tmp_path).stderr


def test_an_assumed_patroni_failover_takes_at_least_the_ttl():
    """Unless measured, a Patroni failover is assumed to take at least its leader lease time."""
    found = inputs("-t", "postgres-3node")["failover.leader_s"]
    assert (found["value"], found["measured"]) == (20, False)


def test_a_failover_time_that_the_user_measured_is_not_raised_to_the_ttl(tmp_path):
    """A measured Patroni failover time is used as given, even if shorter than the leader lease."""
    (file := tmp_path / "ours.toml").write_text('[failover]\nleader_s = 9\nmeasured = "staging"')
    found = inputs(file, "-t", "postgres-3node")
    assert found["failover.leader_s"] == MEASURED | {"value": 9, "source": "staging"}
    assert found["failover.site_s"]["value"] == 20


def test_availability_command_refuses_a_topology_with_an_external_database(tmp_path):
    text = (FOLDER / "postgres-3node.toml").read_text()
    (own := tmp_path / "own.toml").write_text(text.replace("# dsn =", "dsn ="))
    result = run("-t", own)
    assert result.exit_code == 2
    assert "remove postgres.dsn" in result.stderr


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("options", "rtt_ms", "origin"), [((), "8", "measured"), (("--rtt-ms", 20), "20", "estimated")]
)
def test_the_summary_shows_the_round_trip_and_marks_an_estimate(options, rtt_ms, origin):
    output = run("-t", "legacy-2node", "-t", "one-site-3node", *options).stdout
    two_sites, one_site = (line.split() for line in output.splitlines()[2:4])
    assert (two_sites[0], two_sites[1], two_sites[-1]) == ("legacy-2node", rtt_ms, origin)
    assert (one_site[1], one_site[-1]) == ("-", "assumed")
    assert "largest contributors" not in output
    assert "topology.md#derived-topologies" in output
    assert "Failover times: from the published review" in output


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("text", "rates", "warns"),
    [
        ("[targets]\nrto_s = 30", "illustrative", True),
        ("[prices]\nserver = 1", "illustrative", True),
        ("[topology.one-site-3node.prices]\nserver = 1", "illustrative", True),
        ("[node]\nper_year = 2", "illustrative", False),
        ("[node]\nper_year = 3", "1 value from", False),
    ],
)
def test_the_output_says_what_it_used_of_the_file(tmp_path, text, rates, warns):
    (file := tmp_path / "ours.toml").write_text(text)
    result = run(file, "-t", "one-site-3node")
    assert f"Failure rates: {rates}" in result.stdout
    assert ("review --published" in result.stderr) == warns


def test_the_reviews_estimate_with_old_servers_can_be_named():
    assert inputs("-t", "renewed-2node-old-servers")["node.per_year"]["value"] == 4
