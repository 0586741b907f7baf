"""`kessai verify` and `kessai report`: evidence judged again, and evidence shown."""

from __future__ import annotations

import sys
from dataclasses import asdict
from pathlib import Path
from typing import Final

import click
import msgspec
from rich.console import Console
from rich.text import Text

from deploy.cli.terminal import plain_console
from deploy.state import STATE
from loadtest.cli.drill_options import PagePath
from loadtest.cli.output import show_finding
from loadtest.drills import record
from loadtest.drills.verify import Verified
from loadtest.drills.verify import verify as judge_again
from loadtest.evidence import bundle
from loadtest.evidence.bundle import EvidenceError
from loadtest.reports import page
from loadtest.reports.build import build
from loadtest.reports.compare import compare
from loadtest.reports.model import DrillReport

_HOLDS, _DIFFERS, _UNREADABLE = range(3)
_SHOWN: Final = 20
_LATEST: Final = "latest"


@click.command()
@click.argument("folder", metavar="EVIDENCE")
@click.option("--json", "as_json", is_flag=True, help="What came of it as JSON.")
def verify(folder: str, as_json: bool) -> None:
    """Judge a drill again from the folder EVIDENCE alone (a path, a name in .kessai/evidence, or
    `latest`): every checker, every figure, and the hash of every file.

    Exit status 0: the same verdict, and no file changed; 1: another verdict, or a file is changed,
    missing or added; 2: there is no evidence that can be read.
    """
    try:
        verified = judge_again(_folder(folder))
    except EvidenceError as problem:
        click.echo(f"cannot be read: {problem}", err=True)
        sys.exit(_UNREADABLE)
    if as_json:
        click.echo(msgspec.json.encode({**asdict(verified), "holds": verified.holds}))
    else:
        _show(plain_console(), verified)
    sys.exit(_HOLDS if verified.holds else _DIFFERS)


@click.command()
@click.argument("folders", metavar="EVIDENCE...", nargs=-1, required=True)
@click.option(
    "--out",
    type=PagePath(),
    default=Path("report.html"),
    show_default=True,
    help="The page; the JSON of the same is written beside it.",
)
@click.option("--by-topology", is_flag=True, help="Show one column per topology.")
def report(folders: tuple[str, ...], out: Path, by_topology: bool) -> None:
    """Write one page (and one JSON) of the drills in the folders EVIDENCE: paths, names in
    .kessai/evidence, or `latest`. Repeats of a drill stand together.

    Exit status 0: it was written; 2: a folder's evidence cannot be read.
    """
    reports: list[DrillReport] = []
    for name in folders:
        try:
            folder = _folder(name)
            reports.append(build(record.read(folder), bundle.altered(folder)))
        except EvidenceError as problem:
            click.echo(f"cannot be read: {problem}", err=True)
            sys.exit(_UNREADABLE)
    columns = tuple(dict.fromkeys(each.system for each in reports)) if by_topology else ()
    page.write(compare(reports, columns), out)
    click.echo(
        f"{out}, {out.with_suffix('.json')}: {len(reports)} drill{'s' * (len(reports) != 1)}"
    )


def _folder(name: str) -> Path:
    """A path, or a folder by its name where drills leave their evidence; `latest`: the newest one
    that was judged."""
    path, kept = Path(name), STATE / "evidence"
    if path.exists():
        return path
    if name == _LATEST:  # their names begin with the time
        sealed = [each.parent for each in kept.glob(f"*/{bundle.MANIFEST}")]
        if not sealed:
            raise EvidenceError("no drill has been judged here yet: `kessai demo` plays one")
        return max(sealed)
    return kept / name


def _show(console: Console, verified: Verified) -> None:
    for finding in verified.findings:
        show_finding(console, finding)
    said = [f"note: {note}" for note in verified.notes]
    said += [f"{how}: {name}" for name, how in verified.altered.items()]
    said += [
        f"differs: {each.what}: {each.sealed} then, {each.now} now" for each in verified.differences
    ]
    for line in said[:_SHOWN]:
        console.print(line, soft_wrap=True)
    if len(said) > _SHOWN:
        console.print(f"and {len(said) - _SHOWN} more")
    word = (
        ("CONFIRMED 一致", "bold green") if verified.holds else ("NOT CONFIRMED 不一致", "bold red")
    )
    console.print(
        Text.assemble("\n", word),
        f" the verdict was {verified.sealed or 'not readable'}, "
        f"and is {verified.now or 'none'} now; {len(verified.altered)} of {verified.files} files "
        f"changed, missing or added since the drill (manifest {verified.seal[:16]})",
        soft_wrap=True,
    )
