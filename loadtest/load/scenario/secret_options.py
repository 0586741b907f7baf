"""Keeps the values of a scenario's options out of evidence and reports, which users hand in.

Only the process that runs the file knows which options it declares with `is_secret=True`. So no
option is recorded, and that process hides the secret ones in the text of its failures.
"""

import json
import shlex
from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import quote, quote_plus

_OPTION: Final = "--scenario-args"
_HIDDEN: Final = "HIDDEN"


def hide_scenario_args(command: str) -> str:
    """Return a command line, as `shlex.join` writes it, without the value of `--scenario-args`."""
    if _OPTION not in command:
        return command
    words = shlex.split(command)
    for index, word in enumerate(words):
        if word.startswith(f"{_OPTION}="):
            words[index] = f"{_OPTION}={_HIDDEN}"
        elif index and words[index - 1] == _OPTION:
            words[index] = _HIDDEN
    return shlex.join(words)


def list_possible_values(arguments: Iterable[str]) -> Iterator[str]:
    """Yield whatever may be a value on a command line that could not be parsed."""
    for word in arguments:
        if word.startswith("--"):
            yield word.partition("=")[2]
        elif word.startswith("-"):
            yield word[2:]
        else:
            yield word


def list_spellings(value: object) -> Iterator[str]:
    """Yield the forms in which an error may quote an option's value."""
    if isinstance(value, list | tuple):
        for item in value:
            yield from list_spellings(item)
    elif value and value is not True:  # hiding a 0 would only garble other numbers
        text = value.decode(errors="replace") if isinstance(value, bytes) else str(value)
        if text.strip():
            yield from (text, " ".join(text.split()), repr(text)[1:-1])
            yield from (json.dumps(text)[1:-1], json.dumps(text, ensure_ascii=False)[1:-1])
            yield from (ascii(text)[1:-1], repr(text.encode())[2:-1])
            yield from (quote(text), quote(text, safe=""), quote_plus(text))


def hide_values(text: str, spellings: Iterable[str]) -> str:
    """Return `text` without any of the `spellings`."""
    for spelling in sorted(spellings, key=len, reverse=True):  # one may contain another
        text = text.replace(spelling, _HIDDEN)
    return text
