"""The alarm wording of earlier releases, which `alarm` steps in users' drill files may quote."""

from __future__ import annotations

from typing import Final

_OLD_PHRASES: Final = {
    "payments unavailable": "nobody settles",
    "one more failure stops payments": "one more loss stops settling",
    "losing the standby site stops payments": "the loss of the standby site stops settling",
    "site failover is impossible": "no switch is possible",
    "one more failure in the standby site disables site failover": "one more loss in the standby site makes a switch impossible",
    "is active and offers": "settles and offers",
    "new payments are stored only": "what is settled now is only",
    "has not reported for": "has been silent for",
    "(no heartbeat for": "(silent for",
    "was discarded by a forced failover": "was given up and never counts again",
    "is unreachable": "does not answer",
    "the data of": "the disk of",
    "no node is reachable": "no node answers",
    "archives it and rejoins the node": "keeps its files aside and takes the node back",
    "starts stopped nodes": "starts those that do not run",
}


def old_wording(message: str) -> str:
    """An alarm's message as earlier releases printed it."""
    for current, old in _OLD_PHRASES.items():
        message = message.replace(current, old)
    return message
