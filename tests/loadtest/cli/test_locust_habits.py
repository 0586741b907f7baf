"""What a Locust user tries first leads to the right option or command."""

import pytest

from tests.compatibility.command_line import kessai


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("--users 5", "--terminals"),
        ("-u5", "--terminals"),
        ("--run-time=5", "--duration"),
        ("--locustfile shop.py", "-f"),
        ("--headless", "Omit"),
        ("--host 127.0.0.1:1", "--topology"),
        ("--tags refund", "--scenario-args"),
        ("--coupons rows.txt -f shop.py", "--scenario-args"),
    ],
)
def test_option_of_locust_or_a_scenario_gets_advice_and_no_similar_spelling(arguments, advice):
    result = kessai("load", *arguments.split())
    error = result.stderr.partition("Error:")[2]
    assert result.exit_code == 2
    assert f" {advice}" in error
    assert "Did you mean" not in error


@pytest.mark.parametrize("scenario", [(), ("-f", "shop.py")])
def test_typo_still_gets_its_spelling(scenario):
    error = kessai("load", "--duraton=5", *scenario).stderr
    assert "--duration" in error
    assert ("--scenario-args" in error) == bool(scenario)


@pytest.mark.parametrize(
    ("command", "status"), [("load", 2), ("drill run", 3), ("cutover rehearse", 3)]
)
@pytest.mark.parametrize("arguments", ["--typo 1 --junit {}", "--junit={} --json=1"])
def test_unreadable_option_leaves_no_earlier_junit_result(command, status, arguments, tmp_path):
    junit = tmp_path / "result.xml"
    junit.write_text('<testsuites name="kessai" errors="0"/>')
    assert kessai(*command.split(), *arguments.format(junit).split()).exit_code == status
    assert "see its output" in junit.read_text()


@pytest.mark.parametrize(
    "source", ["from locust import task", "from loadtest.load.locustfile import Terminal"]
)
def test_validate_names_the_command_for_a_scenario(source, tmp_path):
    scenario = tmp_path / "shop.py"
    scenario.write_text(source)
    result = kessai("validate", str(scenario))
    assert result.exit_code == 1
    assert f"kessai load -f {scenario}" in result.stdout
