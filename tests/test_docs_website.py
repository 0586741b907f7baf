"""The manual builds as a website that works without a network."""

import subprocess
from functools import cache
from html.parser import HTMLParser
from urllib.parse import unquote, urlsplit

import pytest

from deploy.operations.alarms.types import ALARM_TYPES
from tests.compatibility.releases import LATEST, lines
from tests.deploy.web.pages import LONG_MS, browser
from tests.test_docs import DOCS, anchors

pytestmark = pytest.mark.soak(ci=True)

# All searches share one page, because loading it with its index takes far longer than a search.
FIRST_RESULTS = """queries => queries.map(query => {
    document.querySelector("ul.search").replaceChildren();
    Search.query(query);
    return document.querySelector("ul.search a")?.getAttribute("href") ?? "";
})"""


@pytest.fixture(scope="module")
def website(tmp_path_factory):
    """The built website. A warning fails the build."""
    folder = tmp_path_factory.mktemp("website")
    subprocess.run([DOCS / "sphinx/build", folder], check=True)
    return folder


class Page(HTMLParser):
    """The anchors of an HTML file, and its references other than hyperlinks to other sites."""

    def __init__(self, path):
        super().__init__()
        self.anchors = {""}
        self.references = set()
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag, attrs):
        for name, value in attrs:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src") and not (tag == "a" and urlsplit(value).scheme):
                self.references.add(value)


read_page = cache(Page)


def resolves(page, reference):
    path, _, anchor = unquote(reference).partition("#")
    target = page.parent / path.partition("?")[0] if path else page
    return target.is_file() and (not anchor or anchor in read_page(target.resolve()).anchors)


def dead_references(folder):
    return {
        f"{page.relative_to(folder)}: {reference}"
        for page in folder.rglob("*.html")
        for reference in read_page(page).references
        if not resolves(page, reference)
    }


def test_every_link_script_and_picture_is_in_the_website(website):
    assert dead_references(website) == set()


def test_missing_file_missing_anchor_and_remote_script_are_dead_references(tmp_path):
    (tmp_path / "a.html").write_text(
        '<a id="x" href="a.html#x"><a href="https://example.org/">'
        '<a href="b.html"><a href="#y"><script src="https://example.org/c.js"></script>'
    )
    dead = ("b.html", "#y", "https://example.org/c.js")
    assert dead_references(tmp_path) == {f"a.html: {each}" for each in dead}


def test_released_links_and_all_headings_keep_their_paths_and_anchors(website):
    links = {line.split()[1] for line in lines(LATEST, "doc-links.txt")}
    for page in DOCS.rglob("*.md"):
        links.update(f"{page.relative_to(DOCS)}#{anchor}" for anchor in anchors(page))
    index = website / "docs/README.html"
    assert {link for link in links if not resolves(index, link.replace(".md", ".html"))} == set()


def test_command_reference_has_visible_commands_and_no_path_of_the_checkout(website):
    page = website / "docs/commands.html"
    headings = read_page(page).anchors
    assert {"kessai-load", "kessai-drill-run", "kessai-backup-archive-find"} <= headings
    text = page.read_text("utf-8")
    assert "--max-p50-ms" in text
    assert f"{DOCS}/" not in text


def test_search_for_an_alarms_code_finds_its_runbook_first(website, tmp_path):
    requested = []
    with browser() as chromium:
        tab = chromium.new_page(offline=True)
        tab.set_default_timeout(LONG_MS)
        tab.on("request", lambda request: requested.append(request.url))
        tab.goto((website / "index.html").as_uri())
        tab.wait_for_url("**/docs/README.html")
        tab.get_by_placeholder("Search").fill("node-unreachable")
        tab.keyboard.press("Enter")
        first = tab.locator("ul.search a").first
        first.wait_for()
        tab.screenshot(path=tmp_path / "search.png")
        first.click()
        tab.wait_for_url("**/docs/operations/node-lost.html*")
        tab.screenshot(path=tmp_path / "runbook.png")
        tab.goto(f"{website.as_uri()}/search.html?q=node-unreachable")
        first.wait_for()
        links = tab.evaluate(FIRST_RESULTS, list(ALARM_TYPES))
    found = {code: urlsplit(link).path for code, link in zip(ALARM_TYPES, links, strict=True)}
    assert found == {
        code: f"docs/operations/{alarm.runbook}.html" for code, alarm in ALARM_TYPES.items()
    }
    assert {urlsplit(url).scheme for url in requested} == {"file"}
