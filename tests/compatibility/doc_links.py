"""Prints the manual's pages and anchors that the product names, for a release's snapshot.

Users copy these links with the alert rules, and follow them into a later manual.
The sources are read as text, so the same patterns apply to a release that cannot be imported.
"""

import re
from pathlib import Path

from deploy.state import PROJECT

_PACKAGES = ("coordinator", "deploy", "loadtest", "node", "proto")
_SUFFIXES = (".py", ".yml", ".toml", ".proto", ".html")
_PAGE = re.compile(
    r"""(?: (?:doc_path|docs_epilog)\(\s*["']  # messages and --help
          | "docs"\ }}/                        # alert rules
          | (?<![\w/-])docs/                   # sample files, comments and older messages
        ) ([\w/.-]+\.md (?:\#[\w-]+)?)""",
    re.VERBOSE,
)
_RUNBOOK = re.compile(r'AlarmType\(\s*"\w+",\s*"([\w-]+)"')


def links_in(source: str) -> set[str]:
    """Return each `PATH` or `PATH#ANCHOR` below docs/ that a source file names."""
    runbooks = {f"operations/{name}.md" for name in _RUNBOOK.findall(source)}
    return runbooks.union(_PAGE.findall(source))


def is_product_source(path: Path) -> bool:
    """Whether a path, relative to the project, is searched for links."""
    is_ours = path.parts[0] in _PACKAGES and "node_modules" not in path.parts
    return is_ours and path.suffix in _SUFFIXES


def current_links() -> set[str]:
    """Return the links of this checkout."""
    return {
        link
        for package in _PACKAGES
        for path in (PROJECT / package).rglob("*")
        if is_product_source(path.relative_to(PROJECT))
        for link in links_in(path.read_text("utf-8"))
    }


if __name__ == "__main__":
    print("\n".join(f"doc {link}" for link in sorted(current_links())))
