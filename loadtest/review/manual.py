"""Generates the manual's page of results, and its chart, from the published reviews.

A page whose runs all come from one release names it once. Otherwise, each review names its own
releases, and a review that has several also labels each of its measurements.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from deploy.bilingual import same
from deploy.state import PROJECT
from loadtest.availability.assumptions import load_assumptions
from loadtest.reports.markdown import Markers
from loadtest.review import answers, chart, markdown, overview, published, tables, words
from loadtest.review.answers import Findings
from loadtest.review.candidates import list_designs
from loadtest.review.cells import Table
from loadtest.review.observations import Run, list_releases
from loadtest.review.plan import Plan
from loadtest.review.summary import Review, summarise
from loadtest.review.yearly import anchor

PAGE: Final = PROJECT / "docs" / "results.md"
CHART_NAME: Final = "downtime.svg"
RUNTIMES: Final = {
    "Kessai 0.9.0": "Python 3.11 and grpcio 1.85, with two AMD EPYC cores that also ran the load. "
    "Kessai now needs Python 3.15, on which they have not been measured",
}
"""What each release's published runs ran on, because a run does not record its Python."""
_NOT_COVERED: Final = """\
- **A defect or a wrong setting in both sites.** An identical standby has the same defect, so a \
failover does not help. The yearly model only assumes how often that happens, and for how long.
- **A failover that was turned off.** The yearly model assumes that it works. Check yours with \
[drills on your own hosts](drills-on-hosts.md).
- **Overload.** The cluster [refuses the excess requests](overload.md), and the standby adds no \
capacity.
- **An outage of DNS,** if the [hosts' names](install.md) come from it.
- **An outage of an acquirer,** such as a card company. \
[Its payments are declined](operations/acquirer-down.md) in either design."""


def write() -> None:
    """Renew the page and the chart beside it."""
    PAGE.write_text(fill(PAGE.read_text("utf-8")), encoding="utf-8")
    PAGE.with_name(CHART_NAME).write_text(draw_chart(), encoding="utf-8")


def draw_chart() -> str:
    """Return the chart of the old and the new design's downtime, as SVG."""
    review = summarise(*published.load())
    return chart.render_svg(review, _name_releases(review, tables.failures(review)))


def fill(page: str) -> str:
    """Return the text of the page with every generated section renewed."""
    plan, runs = published.load()
    findings = Findings.of(summarise(plan, runs), load_assumptions())
    paths = {"acquirers": published.ACQUIRERS, "sizes": published.SIZES}
    if published.PEAK.exists():
        paths["peak"] = published.PEAK
    further = {name: published.load(path) for name, path in paths.items()}
    every_run = [*runs, *(run for _, more in further.values() for run in more)]
    releases = list_releases(every_run)
    is_mixed = len(releases) > 1
    sections = {
        "review": _format_answers(findings, releases),
        "peak": _separate(["A failover at the peak has not been measured."]),
        "reference": [*_format_tables(findings), *_format_command(plan.command())],
    }
    for name, supplement in further.items():
        sections[name] = _format_supplement(name, *supplement, findings, with_versions=is_mixed)
    for name, lines in sections.items():
        begin = f"<!-- {name}: made by `kessai review --write` -->"
        page = Markers(begin, f"<!-- {name}: end -->").fill(page, ["", *lines])
    return page


def _format_answers(findings: Findings, releases: Sequence[str]) -> list[str]:
    """Format the page's conclusion, and then its answers and its chart under their headings."""
    review = findings.review
    notes = words.paragraph(tables.failures(review).notes).en
    compared = tuple(filter(None, (findings.decision.old_system, review.design)))
    rest = [
        *_describe_runtimes(releases),
        "## What was compared",
        "A payment centre renews its settlement system, and promises three things: more reliable "
        "servers, surviving failures of network equipment, and a standby without restrictions.\n"
        "This page says what a [design review](review.md) measured for each promise, and "
        "[how to read its figures](#reference).",
        *answers.list_changes(findings),
        "## The three promises",
        "### More reliable servers",
        *answers.judge_servers(findings),
        "### Surviving failures of network equipment",
        *answers.judge_network(findings),
        "### A standby without restrictions",
        *answers.judge_standby(findings),
        "## What the third node buys",
        *answers.judge_third_node(findings),
        "## How large a server must be",
        "That depends on your processor. [`kessai capacity`](capacity.md) measures it for your "
        "peak, also after the loss of a node or a site.",
        "## What the new design does not survive",
        *answers.list_untolerated(findings),
        "Waiting for a lost site saves its payments only if it returns. If the witness is lost "
        "too, an operator can [make the last site serve](operations/last-site.md), which may lose "
        "payments.",
        "### Outages that no scenario covers",
        "Real outages also have causes outside the review's [scenarios](review.md#scenarios):",
        _NOT_COVERED,
        "## Downtime by failure",
        f"![Median downtime of the old and the new design in each failure]({CHART_NAME})",
        _format_downtimes(replace(review, columns=compared)),
        notes,
    ]
    summary = _separate(answers.summarise_renewal(findings))
    return [*summary, *markdown.conditions(review), *_separate(rest)]


def _format_downtimes(review: Review) -> str:
    """Format the table of downtimes and waits as one paragraph."""
    return "\n".join(markdown.format_table(tables.downtimes_with_waits(review))).rstrip()


def _describe_runtimes(releases: Sequence[str]) -> Iterator[str]:
    """Yield the Python and the machine of each of the page's releases."""
    for release in releases:
        if release in RUNTIMES:
            which = f"of one release, {release}," if len(releases) > 1 else "on this page"
            yield f"The reviews {which} ran on {RUNTIMES[release]}."


def _format_tables(findings: Findings) -> list[str]:
    """Format the tables of the designs and of their latency. The review's page has the others."""
    review = findings.review
    first_page = overview.list_tables(review, findings.estimates, findings.decision)
    designs = next(table for table in first_page if table.key == "designs")
    lines = markdown.section(replace(designs, notes=[*designs.notes, *designs.background]))
    # The page does not explain the names of the other variants.
    explained = {name: review.systems[name] for name in list_designs(review)}
    steady = tables.steady_state(replace(review, systems=explained))
    if steady.rows:
        lines += markdown.section(_name_releases(review, steady))
    lines += _separate(["### Measuring again"])
    if review.runs:
        lines += _separate([words.conditions(review).en])
    return lines


def _name_releases(review: Review, table: Table) -> Table:
    """Add to each row's title the releases that measured it, if the review has several."""
    if len(list_releases(review.runs)) < 2:
        return table
    rows = []
    for row in table.rows:
        sources = {cell.source for cell in row.cells}
        releases = list_releases(
            run
            for run in review.runs
            if any(anchor(run.name, scenario) in sources for scenario in run.observations)
        )
        rows.append(replace(row, title=words.joined([row.title, *map(same, releases)])))
    return replace(table, rows=rows)


def _format_supplement(
    name: str, plan: Plan, runs: Sequence[Run], main: Findings, *, with_versions: bool
) -> list[str]:
    """Format a review of a few scenarios, and the command to repeat it."""
    review = replace(summarise(plan, runs), chosen_scenarios=())
    lines = markdown.conditions(review, with_versions=with_versions)
    if name == "peak":
        lines = _separate(answers.judge_peak(review, main.decision.old_system)) + lines
    for table in (tables.downtimes_with_waits(review), tables.acquirers(review)):
        if table.rows:
            lines += markdown.format_table(table)
    if name != "peak":
        lines += _separate(answers.list_losses(review))
    return [*lines, *_format_command(f"{plan.command()} --out {name}")]


def _separate(paragraphs: Iterable[str]) -> list[str]:
    """Put an empty line after each paragraph."""
    return [line for each in paragraphs for line in (each, "")]


def _format_command(command: str) -> list[str]:
    """Format a command as a block."""
    return ["```sh", f"./{command}", "```", ""]
