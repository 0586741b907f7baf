"""A scenario's secret options reach the scenario, and nothing that its user hands in."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from loadtest.load.scenario.secret_options import hide_scenario_args, hide_values, list_spellings
from tests.compatibility.command_line import run_in_process
from tests.waiting import LIMIT_S

KEY = "sk-7Qm2/xVb9Lr4T"
SCENARIO = """
import subprocess, urllib.parse
from locust import events, task
from loadtest.load.locustfile import Service, Terminal

@events.init_command_line_parser.add_listener
def add_options(parser):
    parser.add_argument("--api-key", is_secret=True)
    parser.add_argument("--password", is_secret=True, default="pw-xVb9Lr4T")
    parser.add_argument("--shop")

class Shop(Terminal):
    @task
    def sale(self):
        self.pay(Service.CREDIT)

    def on_stop(self):
        options = self.environment.parsed_options
        subprocess.run(["echo", "a child saw", options.api_key])
        key = urllib.parse.quote_plus(options.api_key)
        raise ConnectionError(f"/{options.shop}?key={key} refused {options.password!r}")
"""


@pytest.fixture
def load(cli_harness, monkeypatch):
    monkeypatch.chdir(cli_harness.home)
    Path("shop.py").write_text(SCENARIO)

    def load(*options):
        small = ["--rate=20", "--terminals=4", "--duration=0.99", "--pattern=constant"]
        outputs = ["--json", "--junit=out/load.xml", "--html=out/locust.html", "--csv=out/run"]
        words = ["load", "-t", str(cli_harness.topology), "-f", "shop.py", *small]
        words.append("--no-verify")  # the fake has no ledger to read
        monkeypatch.setattr(sys, "argv", ["kessai", *words, *outputs, *options])
        return run_in_process(*sys.argv[1:])

    return load


def list_leaks(done):
    files = [file for folder in ("load", "out") for file in Path(folder).rglob("*.*")]
    assert any(file.name == "load-plan.json" for file in files)
    texts = {str(file): file.read_text(errors="replace") for file in files if file.is_file()}
    texts["output"] = done.stdout + done.stderr
    return [name for name, text in texts.items() if "xVb9Lr4T" in text]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("workers", [0, 2])
def test_secret_that_a_scenario_prints_and_raises_stays_out_of_every_output(load, workers):
    options = ("--scenario-args", f"--api-key {KEY} --shop ginza", f"--processes={workers}")
    done = load(*options)
    assert done.returncode == 1, done.stderr
    assert "/ginza?key=HIDDEN" in Path("out/load.xml").read_text()
    evidence = json.loads(done.stdout)["evidence"]
    assert run_in_process("report", evidence, "--out", "out/report.html").returncode == 0
    assert list_leaks(done) == []
    (log,) = Path("system-logs").iterdir()
    assert f"a child saw {KEY}" in log.read_text()
    assert str(log) in Path(evidence, "locust.log").read_text()

    # The report hides the options in the evidence of 0.9.0, and replaces the earlier report.
    manifest = Path(evidence, "manifest.json")
    manifest.write_text(manifest.read_text().replace("HIDDEN", KEY))
    assert run_in_process("report", evidence, "--out", "out/report.html").returncode == 0
    assert list_leaks(done) == [str(manifest.relative_to(Path.cwd()))]

    assert load(*options).returncode == 1  # it replaces its own JUnit, HTML and CSV files


@pytest.mark.soak(ci=True)
def test_value_of_a_misspelt_secret_option_is_not_quoted(load):
    done = load(f"--scenario-args=--api-kye {KEY}")
    assert (done.returncode, "--api-kye" in done.stderr) == (2, True)
    assert list_leaks(done) == []


@pytest.mark.parametrize(
    ("command", "recorded"),
    [
        ("kessai load --scenario-args '--key a' -f b", "kessai load --scenario-args HIDDEN -f b"),
        ("kessai load '--scenario-args=--key a'", "kessai load --scenario-args=HIDDEN"),
        ("kessai load -f 'my shop.py'", "kessai load -f 'my shop.py'"),
    ],
)
def test_recorded_command_lacks_only_the_scenarios_options(command, recorded):
    assert hide_scenario_args(command) == recorded


@pytest.mark.parametrize("write", [json.dumps, ascii, lambda key: repr(key.encode())])
def test_secret_is_hidden_when_an_error_escapes_its_characters(write):
    key = 'xVb9Lr4T"鍵'
    assert "xVb9Lr4T" not in hide_values(f"refused {write(key)}", list_spellings(key))


@pytest.mark.soak(ci=True)
def test_web_page_of_plain_locust_is_on_loopback_unless_an_address_is_named():
    program = """
import locust.argument_parser, loadtest.load.locustfile
parser = locust.argument_parser.get_parser(default_config_files=[])
print(parser.parse_args([]).web_host, parser.parse_args(["--web-host", "*"]).web_host)
"""
    printed = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=LIMIT_S)
    assert printed.split() == ["127.0.0.1", "*"]
