"""Gives a user's code the caller's environment, and keeps its output out of the evidence.

Locust runs with a filtered environment (`deploy.environment`), and its output is sealed. The user's
code runs in a child of Locust, and needs the opposite of both.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

_PREFIX: Final = "KESSAI_CALLER_"
_DIRECTORY: Final = "KESSAI_WORKING_DIRECTORY"


def wrap_environment() -> dict[str, str]:
    """Return this process's variables and directory, under names that no other program reads."""
    wrapped = {_PREFIX + name: value for name, value in os.environ.items()}
    with suppress(FileNotFoundError):  # the directory was deleted
        wrapped[_DIRECTORY] = os.getcwd()
    return wrapped


def unwrap_environment() -> None:
    """Replace this process's variables and directory with the wrapped ones, if there are any."""
    with suppress(KeyError, OSError):
        os.chdir(os.environ[_DIRECTORY])
    names = [name for name in os.environ if name.startswith(_PREFIX)]
    if original := {name.removeprefix(_PREFIX): os.environ[name] for name in names}:
        os.environ.clear()
        os.environ.update(original)


def open_log(path: Path) -> BinaryIO:
    """Open the private file that the user's code and commands print to. Raises `OSError`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    return open(path, "ab", buffering=0, opener=lambda name, flags: os.open(name, flags, 0o600))


def redirect_streams(path: Path) -> None:
    """Give this process and its children an empty input, and the log at `path` as their output."""
    with open(os.devnull, "rb") as nothing, open_log(path) as log:
        os.dup2(nothing.fileno(), 0)
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
