"""The user's commands of a drill, which tie its verdict to a procedure."""

import hashlib
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Final

from kessai_client.system import Commands

COMMANDS: Final = "commands.json"


@dataclass(frozen=True, slots=True)
class RecordedCommand:
    """The command for one `role` of a fault or operation, such as "inject".

    Its `text` may hold a secret, and is empty unless the user asked for it.
    """

    name: str
    role: str
    sha256: str
    text: str = ""


def record_commands(name: str, commands: Commands, *, with_text: bool) -> Iterator[RecordedCommand]:
    """Yield each command that a fault or operation has."""
    for role, text in asdict(commands).items():
        if text:
            digest = hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()
            yield RecordedCommand(name, role, digest, text if with_text else "")
