"""Click parameter types shared by `load` and `bench`."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from deploy.cli.deprecated import RemovedError
from deploy.cli.params import Choice


class OutputFile(click.ParamType[Path]):
    """A file that is written after a long run, and therefore checked before it."""

    name = "file"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        path = Path(value).expanduser().resolve()
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            self.fail(f"cannot create the directory {path.parent}: {error.strerror}", param, ctx)
        if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
            self.fail(f"{path} is not a writable file", param, ctx)
        return path


class ChoiceWithRemoved(Choice):
    """A choice that names the replacement of each value that an earlier release accepted."""

    def __init__(self, choices: Sequence[str], replacements: Mapping[str, str]) -> None:
        super().__init__(choices)
        self._replacements = replacements

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if param and value in self._replacements:
            raise RemovedError(f"{param.opts[0]} {value}", self._replacements[value])
        return super().convert(value, param, ctx)
