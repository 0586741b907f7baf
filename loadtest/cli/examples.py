"""What `kessai drill new` writes for a user's own system: an example, or a file to start from."""

import os
import shlex
import sys
from pathlib import Path
from typing import Final

import click

from deploy.state import COMMAND
from loadtest import examples
lazy from deploy.cli.extras import require

EXAMPLES: Final = ("http", "iso8583", "postgres", "cutover", "wallet")

_EXTRAS: Final = {"iso8583": "acquirers", "postgres": "postgres", "cutover": "postgres"}
_SOURCE: Final = Path(examples.__file__).parent
_BORROWED: Final = {"cutover": ("postgres/new.py", "postgres/statements.py")}

# A script, because the path in a `#!` line cannot have spaces.
_LAUNCHER: Final = """\
#!/bin/sh
# Runs ctl.py with the Python that has Kessai.
exec {python} "$(dirname -- "$0")/ctl.py" "$@"
"""


def copy_example(name: str, folder: Path) -> None:
    """Copy an example to a new or empty folder, and print the command that runs it."""
    if folder.is_file() or (folder.is_dir() and any(folder.iterdir())):
        raise click.ClickException(f"{folder} already exists: name a new folder")
    if name in _EXTRAS:
        require(_EXTRAS[name])
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as problem:
        raise click.ClickException(f"{folder}: {problem.strerror}") from problem
    borrowed = [_SOURCE / path for path in _BORROWED.get(name, ())]
    for source in (*(_SOURCE / name).iterdir(), *borrowed):
        if source.suffix in (".py", ".toml") and source.name != "__init__.py":
            text = _import_neighbours(source.read_text(encoding="utf-8"), name, borrowed)
            write_new_file(folder / source.name, text.encode())
    launcher = folder / "ctl"
    write_new_file(launcher, os.fsencode(_LAUNCHER.format(python=shlex.quote(sys.executable))))
    launcher.chmod(0o755)
    first = "ctl.py and careful.py" if name == "cutover" else "new.py and old.py"
    click.echo(f"Wrote the {name} example to {folder}. Read {first}, and run it with:")
    click.echo(f"  {shlex.quote(str(launcher if folder.parts else './ctl'))} demo")


def _import_neighbours(source: str, name: str, borrowed: list[Path]) -> str:
    """Make an example's file import the copies beside it, instead of the packaged originals."""
    for file in borrowed:
        source = source.replace(f"{examples.__name__}.{file.parent.name}.{file.stem}", file.stem)
    package = f"{examples.__name__}.{name}"
    return source.replace(f"from {package} import ", "import ").replace(f"{package}.", "")


def write_system_template(file: Path) -> None:
    """Write a commented system file and, unless it exists, a drill file of the same name."""
    # The file's folder is put on sys.path, where http.py would hide the module that it imports.
    if file.stem in sys.stdlib_module_names:
        raise click.ClickException(f"{file}: Python has a module of this name; choose another")
    write_new_file(file, (_SOURCE / "template" / "system.py").read_bytes())
    drill = file.with_suffix(".toml")
    if os.path.lexists(drill):
        click.echo(f"Wrote {file}, and kept the existing {drill}.")
    else:
        write_new_file(drill, (_SOURCE / "template" / "drill.toml").read_bytes())
        click.echo(f"Wrote {file} and the drill {drill}.")
    quoted = shlex.quote(str(file))
    click.echo(f"Adapt {file} to your system, then run:")
    click.echo(f"  {COMMAND} validate {quoted}")
    click.echo(f"  {COMMAND} drill run retries --system {quoted}")
    click.echo(f"  {COMMAND} load --system {quoted} --verify")


def write_new_file(file: Path, content: bytes) -> None:
    """Write a file, or raise `ClickException` if it exists or cannot be written."""
    if not file.parent.is_dir():
        raise click.ClickException(f"{file}: the folder {file.parent} does not exist")
    try:
        with file.open("xb") as output:
            output.write(content)
    except OSError as problem:
        raise click.ClickException(f"{file}: {problem.strerror}") from problem
