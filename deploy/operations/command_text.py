"""Aims suggested commands at one cluster, because a terminal may default to another."""

import re
from typing import Final

_QUOTED_COMMAND: Final = re.compile(r"(?<=`)kessai [^`]+(?=`)")
_WRAPPED_TOOLS: Final = ("etcdctl", "patronictl")


def aim_command(command: str, cluster: str) -> str:
    """Add `-t CLUSTER` to a command line that selects no cluster yet."""
    words = command.split(" ")
    if "-t" in words or "--topology" in words:
        return command
    # After a wrapped tool's first argument, every option would go to that tool.
    position = 2 if words[1] in _WRAPPED_TOOLS else len(words)
    words.insert(position, f"-t {cluster}")
    return " ".join(words)


def aim_quoted_commands(text: str, cluster: str) -> str:
    """Add `-t CLUSTER` to each command that a text has in backticks."""
    return _QUOTED_COMMAND.sub(lambda match: aim_command(match[0], cluster), text)
