"""The terminal ids of a drill's own traffic on a temporary cluster."""

from typing import Final

from loadtest.evidence.replay_rows import SETUP_PREFIX

DRILL_TAG: Final = "DRILL"
FILE_TAG: Final = f"{DRILL_TAG}F"
"""The tag of a replay or rate table. It differs so that the two generators share no key."""

DRILL_TERMINALS: Final = (f"T{DRILL_TAG}", f"{SETUP_PREFIX}{DRILL_TAG}")
"""The id prefixes of both generators, including a replay's setup requests."""
