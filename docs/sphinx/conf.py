"""Sphinx settings for the manual's website, whose paths are those of the repository."""

import gc
import sys
import tomllib
from functools import cache
from pathlib import Path

from sphinx.search.en import SearchEnglish

_HERE = Path(__file__).parent
sys.path.insert(0, str(_HERE))

# Every page's tree stays in memory, and frequent collections would scan them again and again.
gc.set_threshold(100_000, 20, 20)
# Sphinx remembers a word's stem for only one page, and stemming takes a quarter of the build.
SearchEnglish.stem = cache(SearchEnglish.stem)

project = "Kessai"
release = tomllib.loads((_HERE / "../../pyproject.toml").read_text("utf-8"))["project"]["version"]
extensions = ["myst_parser", "plain_markdown"]

root_doc = "docs/README"
include_patterns = ["*.md", "docs/**.md", "proto/**.md"]
exclude_patterns = [".*", "dist", "**/node_modules"]
myst_heading_anchors = 6
smartquotes = False  # they would turn the two hyphens of an option into a dash
highlight_language = "text"

html_theme = "furo"
html_title = f"Kessai {release}"
html_extra_path = ["index.html"]
html_copy_source = False
html_show_copyright = False
html_use_index = False
