"""Options shared by the commands that run drills or write reports."""

import os
from pathlib import Path
from typing import Any, Final

import click

from deploy import own_files
from deploy.cli import params
from deploy.inputs.values import InputError
from loadtest.cli.load_options import warn
from loadtest.drills.definition.drill import Drill, find, likely_mistakes

_IS_PAGE: Final = own_files.matching(
    r'.*Kessai <span class="kind">(<span[^>]*>)?(Drill|Load test|Live demo) report<'
)
"""The reports of every release have this, so it must not change in `base.html` or `words.toml`.

An incident's timeline and a design review share the layout and the title, but name another kind.
"""

_IS_DATA: Final = own_files.matching(r'\s*\{[^{]*"kind":\s*"kessai [^"]* report"')

rate_option = click.option(
    "--rate",
    type=params.Number(min=0, min_open=True),
    help="Requests per second, instead of the drill's own. The rate must be reached.",
)
repeat_option = click.option(
    "--repeat",
    type=params.Integer(1, 100),
    default=1,
    show_default=True,
    help="Runs per drill, with consecutive seeds.",
)
seed_option = click.option(
    "--seed",
    type=params.INTEGER,
    default=1,
    show_default=True,
    help="Random seed; the same seed generates the same requests.",
)
settled_option = click.option(
    "--settled",
    type=params.Integer(min=0),
    metavar="N",
    help="Start with N payments in the ledger (10 million: 2.4 GB per node). "
    "That ledger is built once, and kept until `kessai lab clean`.",
)


class PagePath(click.ParamType[Path]):
    """Where an HTML report and its JSON file go. Checked before any drill runs."""

    name = "file"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        """Return the HTML report's path after checking that it and its JSON file can be written."""
        page = Path(value)
        if page.suffix.lower() == ".json":
            html = page.with_suffix(".html")
            self.fail(f"expected the HTML file, such as {html}; {page} is written beside it")
        if os.path.isdir(page):
            self.fail(f"{page} is a directory; expected a file such as report.html")
        for file in (page, page.with_suffix(".json")):
            nearest = next(each for each in (file, *file.parents) if os.path.exists(each))
            if nearest.is_dir() == (nearest == file) or not os.access(nearest, os.W_OK):
                self.fail(f"cannot write {file}: check the type and permissions of {nearest}")
        try:
            own_files.require_replaceable(page, _IS_PAGE)
            own_files.require_replaceable(page.with_suffix(".json"), _IS_DATA, may_be_stdout=True)
        except InputError as problem:
            self.fail(str(problem))
        return page


def find_drill(name: str, topology: str = "") -> Drill:
    """Load the drill that an argument names, and print its warnings. Raises `DrillError`."""
    drill = find(name, topology, warn)
    for warning in likely_mistakes(drill):
        warn(f"{name}: {warning}")
    return drill
