"""`kessai verify RUN --system FILE` finds what a migration did, and changes nothing."""

import csv
import json
import shutil
import signal
import subprocess
from pathlib import Path
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from loadtest.cli import later_listing
from loadtest.cli.report import verify
from loadtest.evidence import bundle
from loadtest.runs.own_system import handle
from tests.loadtest.own_system.shop import Shop
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak(ci=True)

LOOK_UP = """
charges = System.charges

def look_up(self, payment_id):
    return [amount for id_, amount in read_book() if id_ == payment_id]
"""


@pytest.fixture(scope="module")
def loaded(tmp_path_factory):
    """A shop that can only look up one id, after a load test."""
    shop = Shop(tmp_path_factory.mktemp("loaded"))
    shop.write(LOOK_UP)
    done, _ = shop.load("--verify")
    assert done.returncode == 0, done.stderr
    (shop.evidence,) = (shop.state / "load").iterdir()
    return shop


@pytest.fixture
def migrate(loaded, shop, monkeypatch):
    """Copy the book to another shop through a function, and verify the run there."""
    monkeypatch.setattr(handle, "_PATIENCE_S", 0)
    monkeypatch.setattr(later_listing, "LISTINGS", shop.state)

    def migrate(change=lambda rows: rows, members="", run=loaded.evidence):
        rows = [line.split() for line in (loaded.folder / "book").read_text().splitlines()]
        book = "".join(f"{id_} {amount}\n" for id_, amount in change(rows))
        (shop.folder / "book").write_text(book)
        options = "--system", shop.write(members), "--junit", shop.folder / "junit.xml", "--json"
        result = CliRunner().invoke(verify, [str(run), *map(str, options)])
        assert (shop.folder / "book").read_text() == book
        assert bundle.altered(loaded.evidence) == {}
        migrate.junit = ElementTree.parse(shop.folder / "junit.xml").getroot()
        migrate.last_id = rows[-1][0]
        return result

    return migrate


@pytest.mark.parametrize("members", ["", LOOK_UP])
def test_faithful_migration_passes_and_its_result_can_be_rechecked(migrate, members):
    result = migrate(members=members)
    assert result.exit_code == 0, result.output
    assert (migrate.junit.get("tests"), migrate.junit.get("failures")) == ("2", "0")
    folder = Path(json.loads(result.stdout)["evidence"])
    assert CliRunner().invoke(verify, [str(folder)]).exit_code == 0
    (folder / "charges.ndjson").write_text("")
    assert CliRunner().invoke(verify, [str(folder)]).exit_code == 1


@pytest.mark.parametrize("members", ["", LOOK_UP])
@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda rows: rows[:-1], "lost"),
        (lambda rows: [*rows, rows[-1]], "duplicate"),
        (lambda rows: [*rows[:-1], (rows[-1][0], int(rows[-1][1]) + 1)], "wrong amount"),
    ],
)
def test_one_payment_that_is_dropped_doubled_or_rounded_fails(migrate, members, change, problem):
    result = migrate(change, members)
    assert (result.exit_code, migrate.junit.get("failures")) == (1, "1"), result.output
    document = json.loads(result.stdout)
    with open(f"{document['evidence']}/wrong-payments.csv", encoding="utf-8-sig") as file:
        rows = [(row["id"], row["problem"]) for row in csv.DictReader(file)]
    assert rows == [(migrate.last_id, problem)]
    assert "The run itself found none wrong" in document["reason"]


def test_system_without_any_of_the_payments_may_be_the_wrong_one(migrate):
    result = migrate(lambda rows: [])
    assert (result.exit_code, "wrong system" in result.stderr) == (1, True)


@pytest.mark.parametrize(
    ("members", "words"),
    [
        ("def charges(self, prefix): raise OSError", "charges raised OSError"),
        ("charges = System.charges", "needs a method charges or look_up"),
        (f"{LOOK_UP}\n    \ndef look_up(self, id_): return None", "look_up gave None"),
        (f"{LOOK_UP}\n    \ndef look_up(self, id_): return [(id_, 1)]", "a list of amounts"),
    ],
)
def test_system_that_cannot_list_has_no_verdict_and_leaves_nothing(migrate, shop, members, words):
    result = migrate(members=members)
    assert (result.exit_code, words in result.stderr) == (2, True), result.output
    assert migrate.junit.get("errors") == "1"
    assert list(shop.state.glob("*")) == []


def test_changed_history_is_refused(migrate, loaded, tmp_path):
    copy = shutil.copytree(loaded.evidence, tmp_path / "copy")
    history = next(copy.glob("history-*"))
    history.write_text("".join(history.read_text().splitlines(keepends=True)[:-9]))
    result = migrate(run=copy)
    assert (result.exit_code, "changed since the run" in result.stderr) == (2, True)


def test_interrupted_listing_leaves_nothing(loaded, shop):
    shop.write("def charges(self, prefix): Path('began').touch(); time.sleep(600)")
    command = shop.command("verify", loaded.evidence, "--system", shop.path)
    with subprocess.Popen(command) as process:
        until((shop.folder / "began").exists)
        process.send_signal(signal.SIGTERM)
        assert process.wait(LIMIT_S) == 130
    assert list((shop.state / "listings").iterdir()) == []


def test_run_is_found_by_its_name_or_as_the_latest(loaded):
    for name in (loaded.evidence.name, "latest"):
        assert loaded.run("verify", name, "--system", loaded.path).returncode == 0
