"""Checks a service's `*.env` file, and converts it to a systemd `EnvironmentFile`.

systemd skips an assignment that it does not accept, such as one with `export`, and logs its value.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError

_QUOTED: Final = r"""'[^']*'|"(?:[^"\\]|\\.)*\""""
# A value is any number of quoted parts, then unquoted text in which quotes are literal. A shell
# ends that text at " #", but systemd would make the comment part of the secret.
_VALUE: Final = rf"""(?:[ \t]*(?:{_QUOTED}))*+(?![ \t]*['"])(?:(?![ \t]#)[^\n\\]|\\.)*+"""
_ENTRY: Final = re.compile(
    rf"[ \t]*(?:[#;][^\n]*|(?:export[ \t]+)?(?P<assignment>[A-Za-z_]\w*[ \t]*={_VALUE}))?\n",
    re.ASCII | re.DOTALL,
)


def read_environment(file: Path) -> bytes:
    """Returns an environment file's NAME=value lines, without comments or `export`.

    Raises `OSError` or `ClusterError`. An error names the line, but never quotes it.
    """
    try:
        text = file.read_text(encoding="utf-8-sig").removesuffix("\n") + "\n"
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise ClusterError(f"{file} is not text in UTF-8: save it in that encoding")
    assignments, position = [], 0
    while position < len(text):
        if not (entry := _ENTRY.match(text, position)):
            line = text.count("\n", 0, position) + 1
            raise ClusterError(
                f"{file}, line {line}: expected NAME=value, with any quotes closed and no comment"
            )
        if entry["assignment"]:
            assignments.append(entry["assignment"] + "\n")
        position = entry.end()
    return "".join(assignments).encode()
