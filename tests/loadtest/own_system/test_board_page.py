"""The first page of a rehearsal's report has four rows, and passes only what was rehearsed."""

import hashlib
import json

import pytest

from tests.loadtest.own_system.results import SECRET, assert_no_secret

pytestmark = pytest.mark.soak

CUTOVER = f"touch moved; true {SECRET}"
OPERATIONS = f"""
faults = {{
    "move": Commands("{CUTOVER}", healthy="true", active="test -e moved"),
    "undo": Commands("rm moved; true '<b>'", healthy="true", active="test ! -e moved"),
}}
"""


def test_rows_follow_the_drills_and_the_listings_that_were_named(shop):
    shop.write(OPERATIONS)
    shop.shorten_quiet_period()

    def operate(name, *options):
        written = shop.write_drill(hold_s=0, limit="max_downtime_ms = 30000")
        text = written.read_text().replace('"down"', f'"{name}"')
        (drill := shop.folder / f"{name}.toml").write_text(text)
        target = "--system", shop.path, "--confirm=shop"
        done = shop.run("drill", "run", drill, *target, "--json", *options)
        return json.loads(done.stdout)["runs"][0]["evidence"]

    def list_again(run):
        return json.loads(shop.run("verify", run, "--system", shop.path, "--json").stdout)[
            "evidence"
        ]

    def rule(*arguments):
        done = shop.run("report", *arguments, "--out", page, "--json")
        return [row["ruling"] for row in json.loads(done.stdout)["comparison"]["rehearsal"]["rows"]]

    page = shop.folder / "page.html"
    load = shop.load("--verify")[1]["evidence"]
    too_early = list_again(load)
    cutover = operate("move")
    copied, of_itself = list_again(load), list_again(cutover)
    book = shop.folder / "book"
    book.rename(shop.folder / "old")
    not_copied = list_again(load)
    (shop.folder / "old").rename(book)
    rollback = operate("undo", "--record-commands"), "--rollback=undo"
    too_late, brought_back = list_again(load), list_again(cutover)

    assert rule(cutover, too_early, of_itself) == ["pass", None, None, None]
    assert rule(cutover, *rollback, too_late) == ["pass", None, "pass", None]
    assert rule(cutover, not_copied) == ["pass", "fail", None, None]
    assert "are missing from the system" in page.read_text()
    assert rule(cutover, copied, *rollback, brought_back, "--note=<i>CHG-1") == ["pass"] * 4
    shown = "&lt;i&gt;CHG-1", "&lt;b&gt;", hashlib.sha256(CUTOVER.encode()).hexdigest()
    assert [text for text in shown if text not in page.read_text()] == []
    assert_no_secret(shop.state / "evidence", page)
    assert "have move" in shop.run("report", cutover, "--rollback=back", "--out", page).stderr
