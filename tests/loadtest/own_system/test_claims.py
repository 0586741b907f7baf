"""A result lists what it has checked, and claims nothing without a count behind it."""

import html
import json

import pytest

from loadtest.checkers import Finding, Verdict
from loadtest.evidence.charges import Listing
from loadtest.evidence.events import OPERATION, Observed
from loadtest.evidence.situations import Situation
from loadtest.verdicts.claims import Scope, describe_claims, list_claims
from loadtest.verdicts.situations import SituationResult
from tests.loadtest.own_system import simulated
from tests.loadtest.own_system.simulated import Simulated, system_file

JUDGED = (Finding("extra_charge", "", Verdict.PASS, 50),)
FAULT = (Observed("command", "primary", True),)


def claim(listing=None, findings=JUDGED, **scope):
    listing = listing or Listing()
    return list_claims(Scope(system=system_file(), listing=listing, findings=findings, **scope))


def topics(claims, *, is_checked):
    return {each.topic for each in claims if each.is_checked is is_checked}


@pytest.mark.parametrize("findings", [(), (Finding("extra_charge", "", Verdict.UNKNOWN, 50),)])
def test_run_without_data_checks_nothing(findings):
    claims = claim(Listing(problem="add --verify"), findings)
    assert not topics(claims, is_checked=True)
    assert "nothing" in describe_claims(claims)[0]
    assert "add --verify" in describe_claims(claims)[1]


def test_run_with_errors_only_checks_no_key_and_no_refund():
    verdict = Simulated(lambda attempt: True, "give up", hold_s=1).verdict(10)
    assert topics(verdict.claims, is_checked=True).isdisjoint({"keys", "refunds", "duplicates"})


@pytest.mark.parametrize(
    ("listing", "checked", "unchecked"),
    [
        (Listing(repeatable=9, confirmed=9, repeated={"A": ""}), 9, ""),
        (Listing(repeatable=9, confirmed=5, repeated={"A": ""}), 5, "did not send 4"),
        (Listing(repeatable=1, unconfirmed=("A",), repeated={"A": ""}), 0, "1 got no approval"),
        (Listing(), 0, "after a command"),
    ],
)
def test_only_a_repeat_that_was_approved_checks_a_key(listing, checked, unchecked):
    keys = [each for each in claim(listing, observed=FAULT) if each.topic == "keys"]
    assert sum(each.count for each in keys) == checked
    texts = [each.text for each in keys if not each.is_checked]
    assert [unchecked in text for text in texts] == [True] * bool(unchecked)


@pytest.mark.parametrize("took_effect", [True, False, None])
def test_operation_is_checked_only_if_its_effect_was_seen(took_effect):
    claims = claim(observed=(Observed(OPERATION, "cutover", took_effect),))
    (about,) = (each for each in claims if each.topic == "operations")
    assert about.is_checked == bool(took_effect)


def test_situation_that_did_not_come_to_an_end_is_not_checked():
    situations = (
        SituationResult(Situation.SAME_AMOUNT, 7, 0),
        SituationResult(Situation.LATE_RETRY, 5, 0, late_s=21.5, unconfirmed=1),
    )
    claims = claim(situations=situations)
    assert [each.count for each in claims if each.topic == "situations"] == [1, 0]
    assert "late-retries" not in topics(claims, is_checked=True)


@pytest.mark.soak
@pytest.mark.parametrize("command", ["load", "drill", "verify"])
def test_terminal_page_json_and_junit_show_the_same_list(shop, command):
    shop.shorten_quiet_period()
    junit, page = shop.folder / "junit.xml", shop.folder / "page.html"
    if command == "load":
        done, result = shop.load("--verify", "--junit", junit)
    else:
        done = shop.run(*shop.drill_arguments, "--json", "--junit", junit)
        (result,) = json.loads(done.stdout)["drills"][0]["runs"]
    folders = [result["evidence"]]
    if command == "verify":
        done = shop.run("verify", *folders, "--system", shop.path, "--json", "--junit", junit)
        result = json.loads(done.stdout)
        folders.append(result["evidence"])
    assert shop.run("report", *folders, "--out", page).returncode == 0
    assert {each["is_checked"] for each in result["claims"]} == {True, False}
    for shown in done.stderr, junit.read_text(), html.unescape(page.read_text()):
        assert all(each["text"] in shown for each in result["claims"])


def test_command_for_a_later_look_finds_a_system_file_in_a_subfolder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = simulated.system_file(path=str(tmp_path / "tests/shop.py"))
    monkeypatch.setattr(simulated, "system_file", lambda on_unknown: file)
    verdict = simulated.Simulated(rate=5).verdict(5, listing=Listing(bookings=1))
    assert any("--system tests/shop.py`" in claim.text for claim in verdict.claims)
