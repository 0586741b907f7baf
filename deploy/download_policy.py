"""The rules for every download: a setting that forbids it, and messages without credentials.

The launcher needs this module before anything is installed, so it uses only the standard library.
"""

import os
import re
from typing import Final

from deploy.state import COMMAND

OFFLINE: Final = "KESSAI_OFFLINE"
REFUSAL: Final = f"{OFFLINE} forbids downloads (run `{COMMAND} up --download-only` without it)"

# A password may contain `@` or `/`, so everything up to the last `@` goes. The second form is a
# proxy that was given without a scheme.
_LOGIN: Final = re.compile(r"(?<=://)\S*@|(?<![^\s'\"=(])[^\s'\"=(/:]+:(?!//)\S+@")

# Some mirrors take a token in the path or the query. pip also prints a path without its host, and
# apt names its copy of an index after the URL.
_BEFORE_PATH: Final = r"(?<!/)//[^\s/?'\"]+[/?]|url: /|\)': /|/lists/"
_PATH: Final = re.compile(rf"({_BEFORE_PATH})[^\s'\"]+")


def is_offline() -> bool:
    """Whether downloads are forbidden. Any value but 0 forbids them, so a typo is safe."""
    return os.environ.get(OFFLINE, "") not in ("", "0")


def without_credentials(text: str) -> str:
    """Mask the user name, password, path and query string of every URL in `text`."""
    return _PATH.sub(r"\1***", _LOGIN.sub("***@", text))
