"""Requests and events between a replica and its election, carried by `session`."""

import msgspec

from coordinator.configuration import Configuration

# --- Requests from the replica ----------------------------------------------------------------


class Campaign(msgspec.Struct, frozen=True):
    """Request to acquire the leader key (E2).

    `suspected` is the epoch to replace, or 0 for an absent key. `attempt` is unique within this
    incarnation. `Won` or `CampaignLost` follows in bounded time.
    """

    attempt: str
    suspected: int
    configuration_revision: int


class Resign(msgspec.Struct, frozen=True):
    """Request to delete the leader key if it is still at `epoch`. Idempotent."""

    epoch: int


class ChangeConfiguration(msgspec.Struct, frozen=True):
    """Request to replace the configuration in etcd by compare-and-swap (E4, S3).

    It requires the leader key at `epoch` and the old configuration at `revision`. `switches` marks
    a change of the active site, which also deletes the leader key (E5). `GuardPassed`,
    `GuardFailed` or `GuardUnknown` follows.
    """

    change: int
    epoch: int
    revision: int
    configuration: Configuration
    switches: bool = False


ElectionRequest = Campaign | Resign | ChangeConfiguration


# --- Events for the replica -------------------------------------------------------------------


class Won(msgspec.Struct, frozen=True):
    """Election event: this replica acquired the leader key at `epoch`.

    The configuration was read afterwards (T3). A late win may follow a `CampaignLost` for the same
    attempt (E3); a replica that cannot use it resigns.
    """

    attempt: str
    epoch: int
    configuration: Configuration
    revision: int


class CampaignLost(msgspec.Struct, frozen=True):
    """Election event: an attempt to acquire the leader key failed or timed out."""

    attempt: str
    reason: str


class LeaderSeen(msgspec.Struct, frozen=True):
    """Election event: the leader key's holder at `revision`; epoch 0 if the key is absent.

    `revision` is the `mod_revision` of the put (then it equals `epoch`) or of the deletion; for a
    key absent from a listing it is the listing's. It tells a deletion that came before one's own
    win from one that ended it.
    """

    epoch: int
    node: str
    disk: str
    revision: int

    def ends_epoch(self, epoch: int) -> bool:
        """Whether this etcd event shows that the leader elected in `epoch` no longer leads (T8)."""
        return self.epoch > epoch or (self.epoch == 0 and self.revision > epoch)

    @property
    def holder(self) -> str:
        """Describe which node holds the leader key, or state that the key is gone."""
        return f"{self.node} holds epoch {self.epoch}" if self.epoch else "the leader key is gone"


class ConfigurationSeen(msgspec.Struct, frozen=True):
    """Election event: the current configuration in etcd, with its `mod_revision`."""

    configuration: Configuration
    revision: int


class GuardPassed(msgspec.Struct, frozen=True):
    """Election event: a configuration change committed at `revision` (S4)."""

    change: int
    revision: int


class GuardFailed(msgspec.Struct, frozen=True):
    """Election event: a configuration change failed on a stale epoch or revision."""

    change: int


class GuardUnknown(msgspec.Struct, frozen=True):
    """Election event: a configuration change has an unknown outcome and must be retried (S4)."""

    change: int


ElectionEvent = (
    Won | CampaignLost | LeaderSeen | ConfigurationSeen | GuardPassed | GuardFailed | GuardUnknown
)
