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

from loadtest.checkers import run_checkers
from loadtest.cli import later_listing
from loadtest.cli.report import report, verify
from loadtest.client import history_file
from loadtest.client.history import Header, Mark, gathered
from loadtest.client.request import Type
from loadtest.evidence import bundle
from loadtest.evidence.bundle import Manifest
from loadtest.evidence.charges import Charges, Listing
from loadtest.evidence.ledger import Evidence
from loadtest.own_system.books import system as own_system
from loadtest.runs.seal import versions, write_json
from tests.loadtest.own_system.results import affected
from tests.loadtest.own_system.shop import Shop, approved, id_of
from tests.loadtest.own_system.simulated import system_file
from tests.loadtest.verdicts.archives import unpack
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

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
    monkeypatch.setattr(own_system, "_QUIET_PERIOD_S", 0)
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


@pytest.mark.soak(ci=True)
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
    may_be_paged = problem == "lost" and not members  # that `charges` ignores its prefix
    assert ("every page" if may_be_paged else "itself found none wrong") in document["reason"]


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


START = [Header("run", 1, 0.0), Mark("load began", 0.0)]


def write_history(folder, lines):
    with history_file.Recorder(folder / "history-load.ndjson") as recorder:
        for line in lines:
            recorder.write(line)


@pytest.fixture
def list_later(shop, monkeypatch):
    """Seal a run with its own bookings, and verify it against a system that lists `rows`."""
    monkeypatch.setattr(own_system, "_QUIET_PERIOD_S", 0)
    monkeypatch.setattr(later_listing, "LISTINGS", shop.state)

    def list_later(lines, bookings, rows, kinds=("sale",)):
        run, listing = shop.folder / "run", Listing(bookings=len(bookings), lists=2, kinds=kinds)
        write_history(run, lines)
        findings = run_checkers(
            Evidence(gathered(lines), (), (), charges=Charges(listing, bookings))
        )
        write_json(run / "system.json", system_file())
        write_json(run / "listing.json", listing)
        write_json(run / "verdict.json", {"findings": findings})
        bundle.seal(run, Manifest("load", "", "", 0, versions()))
        path = shop.write(f"def charges(self, prefix): return {rows!r}")
        result = CliRunner().invoke(verify, [str(run), "--system", str(path), "--json"])
        return json.loads(result.stdout)

    return list_later


def test_late_booking_under_an_unknown_reference_does_not_pass(list_later):
    """The unanswered first attempt was booked after the run. In a run, that is INCONCLUSIVE."""
    lines = [*START, *approved(0, references=("ch_1",), unanswered=1, resent=1)]
    result = list_later(lines, [(id_of(0), 100)], [("ch_1", 100), ("ch_2", 100)])
    assert result["ruling"] != "pass", result["reason"]


def test_refund_that_the_run_had_lost_is_not_blamed_on_the_migration(list_later):
    lines = [*START, *approved(0), *approved(1, Type.REFUND, original=0)]
    rows = [(id_of(0), 100)]
    result = list_later(lines, rows, rows, kinds=("refund", "sale"))
    assert result["ruling"] == "fail"
    assert "found none wrong" not in result["reason"]


@pytest.mark.parametrize(
    ("name", "wrong"), [("own-pass", 0), ("own-duplicates", 1), ("own-lost", 1), ("own-load", 1)]
)
def test_run_of_0_5_0_is_listed_again_and_reported_with_its_listing(
    shop, monkeypatch, tmp_path, name, wrong
):
    monkeypatch.setattr(own_system, "_QUIET_PERIOD_S", 0)
    monkeypatch.setattr(later_listing, "LISTINGS", shop.state)
    unpack("7", tmp_path / "old")
    run = tmp_path / "old" / name
    rows = list(bundle.read_bookings(run / "charges.ndjson"))
    path = shop.write(f"def charges(self, prefix): return {rows!r}")
    result = CliRunner().invoke(verify, [str(run), "--system", str(path), "--json"])
    document, sealed = json.loads(result.stdout), json.loads((run / "verdict.json").read_text())
    assert (result.exit_code, affected(document)) == (wrong, affected(sealed))
    page = tmp_path / "page.html"
    folders = [tmp_path / "old" / "own-pass", document["evidence"], "--out", page]
    assert CliRunner().invoke(report, list(map(str, folders))).exit_code == 0
    assert f"{2 - wrong} of 2 passed" in page.read_text()
    assert f'class="verdict {document["ruling"]}"' in page.read_text()
