"""Checks a service's `*.env` file, and converts it to a systemd `EnvironmentFile`.

systemd skips an assignment that it does not accept, such as one with `export`, and logs its value.
"""

import re
from pathlib import Path
from typing import Final

from deploy.clusters import ClusterError

_QUOTED: Final = r"""'[^']*'|"(?:[^"\\]|\\.)*\""""
# A value is any number of quoted parts, then unquoted text in which quotes are literal. A shell
# ends that text at " #", but systemd would make the comment part of the secret.
_VALUE: Final = (
    rf"""(?P<quoted>(?:[ \t]*(?:{_QUOTED}))*+)(?![ \t]*['"])"""
    r"(?P<unquoted>(?:(?![ \t]#)[^\n\\]|\\.)*+)"
)
_ESCAPE: Final = re.compile(r"\\.", re.DOTALL)
_SECOND_ASSIGNMENT: Final = re.compile(r"[ \t][A-Za-z_]\w*=", re.ASCII)
_COMMAND: Final = re.compile(r"\$\(|`[^`]*`")
_ENTRY: Final = re.compile(
    rf"[ \t]*(?:[#;][^\n]*|(?:export[ \t]+)?(?P<assignment>[A-Za-z_]\w*[ \t]*={_VALUE}))?\n",
    re.ASCII | re.DOTALL,
)
_MALFORMED: Final = "expected NAME=value, with any quotes closed and no comment"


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
        entry = _ENTRY.match(text, position)
        problem = _find_shell_syntax(entry) if entry else _MALFORMED
        if problem or not entry:
            line = text.count("\n", 0, position) + 1
            raise ClusterError(f"{file}, line {line}: {problem}")
        if entry["assignment"]:
            assignments.append(entry["assignment"] + "\n")
        position = entry.end()
    return "".join(assignments).encode()


def _find_shell_syntax(entry: re.Match[str]) -> str:
    """Describe what a shell would act on in a value, but systemd would keep as text; or ""."""
    unquoted = _ESCAPE.sub("-", entry["unquoted"] or "")
    if _SECOND_ASSIGNMENT.search(unquoted):
        return "expected one assignment per line; put a value with a space in quotes"
    parts = re.findall(_QUOTED, entry["quoted"] or "", re.DOTALL)
    expanded = [_ESCAPE.sub("-", part) for part in parts if part.startswith('"')]
    if _COMMAND.search("".join([*expanded, unquoted])):
        return "commands are not run; write the value itself, in single quotes if it has $( or `"
    return ""
