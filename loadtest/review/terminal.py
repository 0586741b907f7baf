"""Prints the review in a terminal of 80 columns or more."""

import math
import textwrap
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import rich.box
import rich.table
from rich.console import Console
from rich.text import Text

from deploy.cli.terminal import plain_console
from loadtest.availability.estimate import Estimate
from loadtest.review import change_table, combination_table, overview, tables, words
from loadtest.review.cells import Cell, Table
from loadtest.review.conclusion import conclusion
from loadtest.review.decision import Decision
from loadtest.review.summary import Review
from loadtest.review.targets import TargetStatus

_MAX_WIDTH: Final = 100
_HEAD_WIDTH: Final = 10
_LABEL_WIDTH: Final = 20
_COLUMN_WIDTH: Final = 15


def show(
    review: Review, estimates: Mapping[str, Estimate], decision: Decision, *, verbose: bool
) -> None:
    """Print the conclusion and the decision's tables, and if `verbose` all the others."""
    console = plain_console()
    console.width = min(console.width, _MAX_WIDTH)
    first, *others = conclusion(review, estimates, decision)
    console.print(first.en, style="bold")
    for each in others:
        console.print(each.en)
    for each in words.warnings(review):
        console.print(each.en, style="yellow", soft_wrap=True)
    for table in overview.list_tables(review, estimates, decision):
        for part in _split(table, console.width):
            _print_table(console, part, verbose=verbose)
    if verbose:
        details = combination_table.combinations(decision) + change_table.break_evens(decision)
        details += tables.measured(review) + tables.variants(review)
        for table in details + tables.alternatives(review, estimates):
            console.print(f"\n{words.text(table.key).en}", style="bold")
            _print_table(console, table, verbose=True)
    console.print(f"\n{words.provenance(review).en}.", soft_wrap=True)
    if not verbose:
        console.print("The page has the result of each failure, and --verbose prints them here.")


def _split(table: Table, width: int) -> list[Table]:
    """Divide a table's columns among as many tables as a terminal of this width needs."""
    most = max(1, (width - _LABEL_WIDTH) // _COLUMN_WIDTH)
    columns = range(len(table.heads))
    size = math.ceil(len(columns) / math.ceil(len(columns) / most))
    *others, last = (table.select(*columns[at : at + size]) for at in columns[::size])
    return [*(replace(each, notes=(), background=()) for each in others), last]


def _print_table(console: Console, table: Table, *, verbose: bool) -> None:
    """Print a table and its notes. Text that is too wide is wrapped, never cut off."""
    grid = rich.table.Table(
        box=rich.box.SIMPLE_HEAD, show_edge=False, pad_edge=False, padding=(0, 0, 0, 1)
    )
    grid.add_column(table.corner.en, overflow="fold")
    for head in table.heads:
        wrapped = textwrap.fill(head.en, _HEAD_WIDTH, break_long_words=False)
        wrapped += "".join(f"\n{each.en}" for each in table.captions.get(head.en, ()))
        grid.add_column(wrapped, justify="right", overflow="fold")
    for row in table.rows:
        is_judged = any(each.status for each in row.cells)
        label = f"{row.title.en}\n  {row.subtitle.en}" if is_judged and row.subtitle else row.label
        grid.add_row(label, *map(_format_cell, row.cells))
    console.print()
    console.print(grid)
    notes = (*table.notes, *table.background) if verbose else table.notes
    for note in notes:
        console.print(note.en, style="dim")


def _format_cell(cell: Cell) -> Text:
    """Format a figure, with its detail and status on further lines."""
    shown = Text(cell.value.en + cell.mark, "red" if cell.bad else "")
    if cell.detail:
        shown.append(f"\n{cell.detail.en}", "dim")
    if cell.status:
        status = words.text(f"status_{cell.status}").en
        shown.append(f"\n{status}", "green" if cell.status is TargetStatus.MET else "bold")
    return shown
