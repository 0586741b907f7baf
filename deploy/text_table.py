"""Aligns the columns of a plain-text table."""

from collections.abc import Iterator, Sequence

from rich.cells import cell_len


def align_columns(
    rows: Sequence[Sequence[str]], *, indent: str = "", right: bool = False
) -> Iterator[str]:
    """Yield a line for each row. With `right`, all columns but the first are right-aligned."""
    # A Japanese character is two cells wide, which `len` and `str.ljust` do not know.
    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        cells = []
        for position, text in enumerate(row):
            padding = " " * (widths[position] - cell_len(text))
            cells.append(padding + text if right and position > 0 else text + padding)
        line = "  ".join(cells)
        yield indent + (line if right else line.rstrip())
