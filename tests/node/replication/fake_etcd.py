"""An in-memory etcd that runs the same transactions as a node's session (E2, E4, E5).

`SimulatedCluster` and the test decide when a request is executed and whether its response arrives.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from coordinator.configuration import Configuration, ReplicaId, switch_refusal
from coordinator.election.messages import (
    Campaign,
    CampaignLost,
    ChangeConfiguration,
    ConfigurationSeen,
    ElectionRequest,
    GuardFailed,
    GuardPassed,
    GuardUnknown,
    LeaderSeen,
    Won,
)
from coordinator.election.transactions import PutLeader, build_transaction, state_from_listing
from coordinator.keyvalue import Delete, Operation, Put, Unchanged
from coordinator.records import Keys, LeaderRecord
from loadtest.verification.simulator.hosts.etcd_state import Keyspace

Answer = Won | CampaignLost | GuardPassed | GuardFailed | GuardUnknown
WatchEvent = LeaderSeen | ConfigurationSeen

KEYS = Keys("cluster")


@dataclass(slots=True)
class Request:
    """An etcd request from one incarnation of a node, tracked until its response."""

    number: int
    node: str
    replica: ReplicaId
    life: int
    ask: ElectionRequest
    executed: bool = False
    passed: bool = False
    revision: int = 0


@dataclass(frozen=True, slots=True)
class PlannedSwitch:
    """A switch of the active site that a coordinator has planned on what it read (E5)."""

    configuration: Configuration
    revision: int


class FakeEtcd:
    """The etcd keyspace. `watch_events` holds the events not yet given to watchers."""

    def __init__(self, configuration: Configuration) -> None:
        self.keyspace = Keyspace(())
        self.keyspace.revision = 4
        self.watch_events: list[WatchEvent] = []
        self.leader: LeaderRecord | None = None
        self.configuration = configuration
        self.configuration_revision = 0
        self.put_configuration(configuration)
        self.watch_events.clear()

    @property
    def revision(self) -> int:
        """The revision of the last change."""
        return self.keyspace.revision

    def leader_seen(self) -> LeaderSeen:
        """Return the election event that describes the current leader key."""
        if self.leader is None:
            return LeaderSeen(0, "", "", self.revision)
        return LeaderSeen(self.leader.epoch, self.leader.node, self.leader.disk, self.leader.epoch)

    def configuration_seen(self) -> ConfigurationSeen:
        """Return the election event that describes the current configuration."""
        return ConfigurationSeen(self.configuration, self.configuration_revision)

    def execute(self, request: Request) -> None:
        """Execute the request's transaction atomically."""
        request.executed = True
        ask = request.ask
        held = self.leader.epoch if self.leader else 0
        if isinstance(ask, Campaign):
            record = LeaderRecord(request.node, request.replica.disk, "", "", ask.attempt)
            put = PutLeader(record, ask.suspected, ask.configuration_revision, 0)
            request.passed = self._transact(*build_transaction(KEYS, put)[:2])
        else:
            request.passed = self._transact(*build_transaction(KEYS, ask)[:2])
        if isinstance(ask, ChangeConfiguration):
            # Read back: it was made, by the same that was sent before; a switch by whomever.
            made = ask.configuration == self.configuration
            ours = ask.switches or held == ask.epoch
            request.passed |= made and ours and self.configuration_revision > ask.revision
            request.revision = self.configuration_revision
        else:
            request.revision = self.revision

    def answer(self, request: Request) -> Answer | None:
        """The election event for an executed request. A win is rechecked first (T3)."""
        match request.ask:
            case Campaign(attempt, _, _):
                if request.passed and self.leader and self.leader.epoch == request.revision:
                    revision = self.configuration_revision
                    return Won(attempt, request.revision, self.configuration, revision)
                return CampaignLost(attempt, "the key is another's")
            case ChangeConfiguration(number):
                passed = request.passed
                return GuardPassed(number, request.revision) if passed else GuardFailed(number)
            case _:
                return None

    def delete_leader(self) -> None:
        """Delete the leader key, as a resignation or lease expiry does."""
        self._transact((), (Delete(KEYS.leader),))

    def put_configuration(self, configuration: Configuration) -> None:
        """Store a configuration without any guard."""
        self._transact((), (Put(KEYS.configuration, configuration.to_json()),))

    def switch(self, configuration: Configuration, *guards: Unchanged) -> bool:
        """Store a new configuration and delete the leader key in one transaction (E5)."""
        put = Put(KEYS.configuration, configuration.to_json())
        return self._transact(guards, (put, Delete(KEYS.leader)))

    # -- from outside ---------------------------------------------------------------------------

    def plan_switch(self, to: str) -> PlannedSwitch | None:
        """Plan a coordinator's switch to site `to`; return None if it is not allowed (E5)."""
        if switch_refusal(self.configuration, to):
            return None
        return PlannedSwitch(
            replace(self.configuration, active_site=to), self.configuration_revision
        )

    def switch_from_outside(self, outside: PlannedSwitch) -> bool:
        """Apply a coordinator's site switch, guarded by the configuration's revision only."""
        return self.switch(outside.configuration, Unchanged(KEYS.configuration, outside.revision))

    def take_key(self) -> int:
        """Overwrite the leader key for a forced failover, and return the fencing epoch (X4)."""
        promoter = LeaderRecord("promotion", "by-hand", "", "", "promotion")
        self._transact((), (Put(KEYS.leader, promoter.to_json()),))
        return self.revision

    def promote(self, configuration: Configuration, revision: int, held: int | None) -> bool:
        """Commit a forced failover if the revision and the leader key are unchanged (X4).

        With `held` None, the guard on the leader key is omitted.
        """
        guards = [Unchanged(KEYS.configuration, revision)]
        if held is not None:
            guards.append(Unchanged(KEYS.leader, held))
        return self.switch(configuration, *guards)

    def _transact(self, guards: Sequence[Unchanged], then: Sequence[Operation]) -> bool:
        """Run a transaction, queue its watch events, and return whether its guards held."""
        before = self.revision
        made = self.keyspace.transact(guards, then).succeeded
        if self.revision != before:
            seen = state_from_listing(KEYS, self.keyspace.list(KEYS.prefix))
            assert seen.configuration is not None
            self.leader, self.configuration = seen.leader, seen.configuration
            self.configuration_revision = seen.configuration_revision
            for change in self.keyspace.last:
                led = change.key == KEYS.leader
                self.watch_events.append(self.leader_seen() if led else self.configuration_seen())
        return made


def unknown(ask: ElectionRequest) -> Answer | None:
    """The election event for a request whose outcome is unknown."""
    match ask:
        case Campaign(attempt, _, _):
            return CampaignLost(attempt, "outcome unknown")
        case ChangeConfiguration(number):
            return GuardUnknown(number)
        case _:
            return None
