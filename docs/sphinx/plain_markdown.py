"""A Sphinx extension that lets the pages stay plain Markdown, as GitHub shows it.

It derives the navigation from the index, keeps GitHub's anchors, and indexes each runbook under
the codes of its alarms.
"""

import re
from functools import cache
from pathlib import Path
from typing import Final

from docutils import nodes
from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

DOCS: Final = Path(__file__).resolve().parents[1]
INDEX: Final = DOCS / "README.md"
# The sections above this heading are shortcuts to pages that the parts list again.
FIRST_PART: Final = "\n## The manual\n"
UNHIGHLIGHTED: Final = ("csv", "haproxy", "mermaid")

_PAGE_LINK: Final = re.compile(r"\]\(([\w./-]+\.md)[#)]")
_LOCAL_LINK: Final = re.compile(r"\[([^\[\]]+)\]\(([\w./-]+)\)")
_ALARM_ROW: Final = re.compile(r"^\| `([\w-]+)` \| (?:critical|warning) \|.*", re.MULTILINE)


def linked_pages(page: Path, text: str) -> list[Path]:
    """Return the pages that `text`, a part of `page`, links to."""
    return [(page.parent / link).resolve() for link in _PAGE_LINK.findall(text)]


@cache
def navigation() -> dict[Path, dict[str, list[Path]]]:
    """Return the pages below each index, by caption.

    A page goes under the first heading in the parts of the index that links to it. The rest of a
    folder goes under FOLDER/README.md or FOLDER.md. Sphinx warns of a page that is left over.
    """
    tree: dict[Path, dict[str, list[Path]]] = {}
    placed = {INDEX}

    def place(parent: Path, caption: str, text: str, folder: Path) -> None:
        for page in linked_pages(parent, text):
            if page not in placed and page.is_relative_to(folder):
                placed.add(page)
                tree.setdefault(parent, {}).setdefault(caption, []).append(page)

    index = INDEX.read_text("utf-8")
    parts = index[index.index(FIRST_PART) :]
    for section in re.split(r"\n##+ ", parts)[1:]:
        place(INDEX, section.partition("\n")[0], section, DOCS.parent)
    for page in sorted(placed - {INDEX}):
        folder = page.parent if page.name == INDEX.name else page.with_suffix("")
        place(page, "", page.read_text("utf-8"), folder)
    return tree


@cache
def alarm_codes() -> dict[Path, list[str]]:
    """Return the codes of each runbook's alarms, from the manual's generated table."""
    codes: dict[Path, list[str]] = {}
    for page in sorted(DOCS.glob("operations/*.md")):
        for row in _ALARM_ROW.finditer(page.read_text("utf-8")):
            for runbook in linked_pages(page, row[0]):
                codes.setdefault(runbook, []).append(row[1])
    return codes


def add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Append an index's tables of contents. A page outside docs/ need not be in any."""
    page = Path(app.env.doc2path(name))
    if not page.is_relative_to(DOCS):
        app.env.metadata[name]["orphan"] = True
    for caption, children in navigation().get(page, {}).items():
        options = [":hidden:", f":caption: {caption}"] if caption else [":hidden:"]
        entries = [f"/{child.relative_to(DOCS.parent)}" for child in children]
        source[0] += "\n".join(["\n", "```{toctree}", *options, "", *entries, "```\n"])


def unlink_folders(app: Sphinx, name: str, source: list[str]) -> None:
    """Replace each link to a folder with its path. MyST makes a link to a file a download."""
    page = Path(app.env.doc2path(name))

    def replace(link: re.Match[str]) -> str:
        target = (page.parent / link[2]).resolve()
        if not target.is_dir():
            return link[0]
        path = str(target.relative_to(DOCS.parent))
        return link[1] if path in link[1] else f"{link[1]} (`{path}/`)"

    source[0] = _LOCAL_LINK.sub(replace, source[0])


def add_github_anchors(_: Sphinx, document: nodes.document) -> None:
    """Add GitHub's anchor to each heading. Sphinx's own differs in digits and punctuation."""
    for section in document.findall(nodes.section):
        if section["slug"] not in section["ids"]:
            section["ids"].append(section["slug"])


def index_alarm_codes(app: Sphinx, name: str, source: list[str]) -> None:
    """Give a runbook an index entry for each of its alarms, which the search ranks first."""
    for code in alarm_codes().get(Path(app.env.doc2path(name)), ()):
        source[0] = f"```{{index}} ! {code}\n```\n{source[0]}"


def setup(app: Sphinx) -> None:
    """Register the extension."""
    for language in UNHIGHLIGHTED:
        app.add_lexer(language, TextLexer)
    app.connect("source-read", add_navigation)
    app.connect("source-read", unlink_folders)
    app.connect("doctree-read", add_github_anchors)
    app.connect("source-read", index_alarm_codes)
