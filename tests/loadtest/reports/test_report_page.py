"""The report page is self-contained, bilingual and renders in Chromium."""

import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Literal
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner
from playwright.sync_api import Browser, expect

from deploy.topology import find
from loadtest.cli.report import report
from loadtest.drills.verdict import record
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.compare import before_after, compare
from loadtest.reports.model import Comparison, DowntimeEnd, DrillReport
from tests.deploy.web.pages import assert_accessible, browser
from tests.loadtest.sample_drill import add_timeouts, seal, write_sample_drill

pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def failed(tmp_path_factory: pytest.TempPathFactory) -> DrillReport:
    folder = write_sample_drill(tmp_path_factory.mktemp("played") / "leader-crash-again")
    add_timeouts(folder)
    seal(folder)
    return build(record.read(folder))


def upgrade_comparison(told: DrillReport, failed: DrillReport) -> Comparison:
    """Compare a failed run on the old system with passed ones, one of them only on the new."""
    outcome = replace(
        failed.outcome, gap_ms=12_400.0, gap_ended=DowntimeEnd.REPAIR, services=1, operator_steps=2
    )
    new = replace(told, outcome=replace(told.outcome, services=7))
    return before_after(
        [
            replace(failed, system="legacy-2node", topology=find("legacy-2node"), outcome=outcome),
            new,
            replace(new, name="other", folder="third"),
        ],
        ("legacy-2node", "one-site-3node"),
        command="kessai compare --quick --seed 1",
        lacking={("other", "legacy-2node"): "site a has no switch 2: it has 1"},
        unplayed=(("demo on legacy-2node", "etcd <did not> start"),),
    )


@pytest.fixture(scope="module")
def pages(
    drill_report: DrillReport, failed: DrillReport, tmp_path_factory: pytest.TempPathFactory
) -> dict[str, Path]:
    folder = tmp_path_factory.mktemp("pages")
    comparisons = {
        "renewal": upgrade_comparison(drill_report, failed),
        "one": compare([drill_report]),
        "two": compare([drill_report, failed]),
    }
    found = {}
    for name, comparison in comparisons.items():
        found[name] = folder / f"{name}.html"
        found[name].write_text(page.html(comparison), encoding="utf-8")
    return found


def parse_elements(path: Path) -> list[ElementTree.Element]:
    """Parse a page as XML, without its scripts, styles and void elements."""
    text = path.read_text(encoding="utf-8")
    text = re.sub(r"<(script|style)\b.*?</\1>", "", text, flags=re.DOTALL)
    text = re.sub(r"<(!doctype|meta|br)\b[^>]*>", "", text, flags=re.IGNORECASE)
    return list(ElementTree.fromstring(text).iter())


@pytest.mark.parametrize("name", ["one", "two", "renewal"])
def test_report_page_is_well_formed_and_self_contained(pages: dict[str, Path], name: str) -> None:
    found = parse_elements(pages[name])
    assert [each.tag for each in found].count("h1") == 1
    ids = [each.attrib["id"] for each in found if "id" in each.attrib]
    assert len(ids) == len(set(ids))
    linking = ("href", "src", "srcset", "action", "data", "poster")
    addresses = {each.attrib[name] for each in found for name in linking if name in each.attrib}
    assert addresses <= {f"#{each}" for each in ids}
    text = pages[name].read_text(encoding="utf-8")
    assert not re.search(r"https?://|@import|url\(", text)


def test_charts_have_titles_and_all_text_is_bilingual(
    pages: dict[str, Path],
) -> None:
    found = parse_elements(pages["two"])
    pictures = [each for each in found if each.tag == "svg" and each.get("role") == "img"]
    assert len(pictures) == 4  # a timeline and a latency plot for each run
    assert all(" / " in (each.findtext("title") or "") for each in pictures)
    languages = [each.get("lang") for each in found[1:] if each.get("lang") in ("en", "ja")]
    assert len(languages) > 200
    assert languages == ["en", "ja"] * (len(languages) // 2)


def test_text_recorded_in_a_drill_is_html_escaped_in_the_report(pages: dict[str, Path]) -> None:
    text = pages["one"].read_text(encoding="utf-8")
    assert "&lt;made up&gt; for tests &amp; nothing else" in text
    assert "<made up>" not in text
    assert "etcd &lt;did not&gt; start" in pages["renewal"].read_text(encoding="utf-8")


def test_report_command_writes_html_and_json(tmp_path: Path) -> None:
    folder = write_sample_drill(tmp_path / "evidence")
    out = tmp_path / "out" / "report.html"
    done = CliRunner().invoke(report, [str(folder), "--out", str(out)])
    assert done.exit_code == 0, done.output
    document = json.loads(out.with_suffix(".json").read_bytes())
    (line,) = document["comparison"]["lines"]
    assert line["cells"][0]["reports"][0]["outcome"]["lost"] == 0
    missing = CliRunner().invoke(report, [str(tmp_path), "--out", str(out)])
    assert missing.exit_code == 2


# --- as a browser shows it ------------------------------------------------------------------------

WHITE, DARK = "rgb(255, 255, 255)", "rgb(17, 22, 29)"


@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with browser() as started:
        yield started


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("name", ["one", "two", "renewal"])
def test_report_page_works_offline_in_both_languages_in_a_browser(
    chromium: Browser, pages: dict[str, Path], name: str, scheme: Literal["light", "dark"]
) -> None:
    complaints: list[str] = []
    asked: list[str] = []
    shown = chromium.new_page(color_scheme=scheme, viewport={"width": 1200, "height": 900})
    shown.on("console", lambda said: complaints.append(said.text))
    shown.on("pageerror", lambda error: complaints.append(error.message))
    shown.on("request", lambda request: asked.append(request.url))
    shown.goto(f"{pages[name].as_uri()}#lang=ja")
    body = shown.locator("body")
    expect(shown.locator("html")).to_have_attribute("lang", "ja")
    expect(body).to_have_css("background-color", WHITE if scheme == "light" else DARK)
    shown.locator("[data-set-theme=dark]").click()
    expect(body).to_have_css("background-color", DARK)
    shown.emulate_media(media="print")
    expect(body).to_have_css("background-color", WHITE)
    expect(shown.locator(".tools")).to_be_hidden()
    shown.emulate_media(media="screen", color_scheme=scheme)
    shown.locator("[data-set-theme=auto]").click()
    for language, other in (("en", "ja"), ("ja", "en")):
        shown.locator(f"[data-set-lang={language}]").click()
        for part in ("table", "svg", ".place .nodes"):
            expect(shown.locator(part).first).to_be_visible()
        expect(body.locator(f"[lang={other}]:visible")).to_have_count(0)
        assert_accessible(shown)
    assert (complaints, asked) == ([], [pages[name].as_uri()])
    shown.close()
