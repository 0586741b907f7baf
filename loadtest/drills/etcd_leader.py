"""The drill step that records where etcd's leader is."""

from __future__ import annotations

from typing import Final

from loadtest.drills.steps import Step, StepContext

ETCD_LEADER_NOTE: Final = "etcd's leader"
"""The note whose detail is the name of the member that leads etcd."""


class NoteEtcdLeader(Step, frozen=True, tag="note-etcd-leader"):
    """Log which member leads etcd. A failover takes longer if a fault hits that member too."""

    def __call__(self, context: StepContext) -> None:
        """Log the member's name, if one reports that it leads."""
        if name := context.cluster.etcd_leader():
            context.log.note(ETCD_LEADER_NOTE, name)
