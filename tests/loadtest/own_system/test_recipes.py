"""Runs the code of docs/own-system-recipes.md as it is printed, apart from the server's port."""

import json
import os
import re
import runpy
import shlex
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from xml.etree import ElementTree

import pytest

from deploy.state import PROJECT
from kessai import Outcome, Payment
from loadtest.own_system.sending.loader import load_system
from tests.loadtest.own_system.grpc_recipe_server import Bank, serving_grpc
from tests.loadtest.own_system.recipe_server import PAGE_SIZE, TOKEN, Api, serving
from tests.loadtest.own_system.wallet import count_wrong
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak

ADDRESS = "127.0.0.1:8080"
SYSTEM_FILES = ("api.py", "wallet.py", "baskets.py", "webhook.py", "grpc_bank.py")


PAGE = PROJECT / "docs" / "own-system-recipes.md"


def read_recipes():
    return dict(
        re.findall(r"(?s)Save [\w ]+ as `(\w+\.py)`.*?```python\n(.*?)```", PAGE.read_text())
    )


@pytest.fixture
def api(shop, monkeypatch):
    """Serve the API, and save every recipe and a short copy of `retries` in the current folder."""
    recipes = read_recipes()
    assert list(recipes) == [*SYSTEM_FILES, "test_payments.py"]
    assert all(ADDRESS in recipes[name] for name in SYSTEM_FILES)
    drill = shop.run("drill", "show", "retries").stdout
    drill = drill.replace("for_s = 25", "for_s = 2").replace("rate = 30", "rate = 75")
    (shop.folder / "gate.toml").write_text(drill.replace("# skip =", "skip ="))
    shop.shorten_quiet_period()
    monkeypatch.chdir(shop.folder)
    monkeypatch.setenv("API_TOKEN", TOKEN)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    api = Api()
    with serving(api) as address:
        for name, source in recipes.items():
            (shop.folder / name).write_text(source.replace(ADDRESS, address))
        yield api


def run_drill(shop, name):
    return shop.run("drill", "run", "gate.toml", "--system", name, "--json")


@pytest.mark.parametrize("name", ["wallet.py", "baskets.py", "webhook.py"])
def test_recipe_passes_on_a_sound_server(shop, api, name):
    done = run_drill(shop, name)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("name", "bug", "checker"),
    [
        ("api.py", "charges again", "extra_charge"),
        ("wallet.py", "overspends", "overdraft"),
        ("baskets.py", "charges again", "extra_charge"),
        ("webhook.py", "credits again", "wrong_total"),
    ],
)
def test_recipe_finds_the_bug_that_it_is_for(shop, api, name, bug, checker):
    api.bug = bug
    done = run_drill(shop, name)
    assert done.returncode == 1, done.stdout + done.stderr
    (verdict,) = json.loads(done.stdout)["runs"]
    assert list(count_wrong(verdict)) == [checker]


def test_ci_recipe_passes_on_a_paged_api_and_stores_no_token(shop, api, monkeypatch):
    launcher = shop.folder / "bin" / "kessai"
    launcher.parent.mkdir()
    launcher.write_text(f'#!/bin/sh\nexec {shlex.join(shop.command())} "$@"\n')
    launcher.chmod(0o755)
    monkeypatch.setenv("PATH", str(launcher.parent), prepend=os.pathsep)
    runpy.run_path("test_payments.py")["test_no_payment_is_charged_twice"]()
    assert len(api.bookings) > PAGE_SIZE + 1  # the trial is not in the run's list
    (suite,) = ElementTree.parse(shop.folder / "gate.xml").getroot()
    assert float(suite.get("time")) > 0
    assert suite.get("skipped") == "1"
    assert "late-retry" in suite.find("testcase/skipped").get("message")
    evidence = [path for path in (shop.state / "evidence").rglob("*") if path.is_file()]
    assert evidence
    assert [path for path in evidence if TOKEN.encode() in path.read_bytes()] == []


@pytest.mark.usefixtures("in_process")
def test_http_recipe_can_have_over_100_requests_open(shop, api):
    requests = 110
    api.gate = threading.Barrier(requests, timeout=LIMIT_S)
    path = shop.folder / "api.py"
    path.write_text(path.read_text().replace("timeout=2", f"timeout={LIMIT_S}"))
    _, system = load_system(path)

    def pay(number):
        with closing(system()) as instance:
            return instance.pay(Payment(f"ABCDE{number:07d}", 100, number))

    with ThreadPoolExecutor(requests) as threads:
        assert set(threads.map(pay, range(requests))) == {Outcome.APPROVED}


@pytest.mark.usefixtures("api")
@pytest.mark.parametrize(("shares_keys", "status"), [(True, 0), (False, 1)])
def test_grpc_recipe_finds_keys_that_only_one_server_knows(shop, shares_keys, status):
    page = PAGE.read_text()
    (shop.folder / "bank.proto").write_text(re.search(r"(?s)```proto\n(.*?)```", page)[1])
    generate = re.search(r"\.venv/bin/python (-m grpc_tools.*)", page)[1]
    subprocess.run([sys.executable, *shlex.split(generate)], check=True)
    with serving_grpc(Bank(shop.folder, shares_keys)) as address:
        source = read_recipes()["grpc_bank.py"].replace(ADDRESS, address)
        (shop.folder / "grpc_bank.py").write_text(source)
        done = run_drill(shop, "grpc_bank.py")
    assert done.returncode == status, done.stdout + done.stderr
    (verdict,) = json.loads(done.stdout)["runs"]
    assert list(count_wrong(verdict)) == ([] if shares_keys else ["extra_charge"])
