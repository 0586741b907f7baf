"""The hasty procedure: switch first, and close the old connections afterwards."""

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar

from kessai import Commands
from loadtest.examples.cutover.careful import Careful


class Hasty(Careful):
    """The same client and checks. Only the commands that move the service differ."""

    faults: ClassVar[Mapping[str, Commands]] = {
        name: replace(commands, inject=f"{commands.inject} --hasty")
        for name, commands in Careful.faults.items()
    }
