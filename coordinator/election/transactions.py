"""Builds the election's etcd transactions and interprets their results. No I/O.

Every transaction reads the leader key and the configuration, whether or not its guards hold.
"""

import msgspec

from coordinator.configuration import Configuration, ConfigurationError
from coordinator.election.messages import (
    ChangeConfiguration,
    ConfigurationSeen,
    ElectionEvent,
    Resign,
)
from coordinator.keyvalue import (
    Changed,
    Delete,
    Get,
    KeyValue,
    Listing,
    Operation,
    Outcome,
    Put,
    Unchanged,
)
from coordinator.records import Keys, LeaderRecord
from coordinator.superseded import is_copied

# --- Requests ---------------------------------------------------------------------------------


class PutLeader(msgspec.Struct, frozen=True):
    """The etcd transaction that acquires the leader key (E2).

    It requires the key at `suspected` (0 for absent) and the configuration at
    `configuration_revision`.
    """

    record: LeaderRecord
    suspected: int
    configuration_revision: int
    lease: int


class Confirm(msgspec.Struct, frozen=True):
    """The etcd read that rechecks membership after winning an election (T3)."""

    nonce: str
    epoch: int


class ReadBack(msgspec.Struct, frozen=True):
    """A linearizable etcd read that resolves a transaction's unknown outcome (E3, S4)."""

    about: PutLeader | ChangeConfiguration


Request = PutLeader | Resign | ChangeConfiguration | Confirm | ReadBack


class Output(msgspec.Struct):
    """The etcd requests and replica events produced by one election step, in order."""

    requests: list[Request] = msgspec.field(default_factory=list)
    events: list[ElectionEvent] = msgspec.field(default_factory=list)


Transaction = tuple[tuple[Unchanged, ...], tuple[Operation, ...], tuple[Operation, ...]]
"""Guards, what to do if they hold, what to do if not."""


def build_transaction(keys: Keys, request: Request) -> Transaction:
    """Build the etcd transaction that carries out an election request."""
    look = (Get(keys.leader), Get(keys.configuration))
    guards: tuple[Unchanged, ...]
    match request:
        case PutLeader(record, suspected, revision, lease):
            guards = (Unchanged(keys.leader, suspected), Unchanged(keys.configuration, revision))
            return guards, (Put(keys.leader, record.to_json(), lease), *look), look
        case Resign(epoch):
            return (Unchanged(keys.leader, epoch),), (Delete(keys.leader), *look), look
        case ChangeConfiguration():
            guards = (
                Unchanged(keys.leader, request.epoch),
                Unchanged(keys.configuration, request.revision),
            )
            put = Put(keys.configuration, request.configuration.to_json())
            # Before the reads, so that they show the switch as it stands: the key has gone (E5).
            away = (Delete(keys.leader),) if request.switches else ()
            return guards, (put, *away, *look), look
        case Confirm() | ReadBack():
            return (), look, ()


# --- Results ----------------------------------------------------------------------------------


class EtcdState(msgspec.Struct, frozen=True):
    """A consistent read of the leader key and the configuration at `revision`.

    `epoch` is 0 without a leader. `leader` and `configuration` are None if absent or invalid.
    """

    revision: int
    epoch: int
    leader: LeaderRecord | None
    configuration_revision: int
    configuration: Configuration | None


class LeaderChanged(msgspec.Struct, frozen=True):
    """A watch event for the leader key; `epoch` is 0 for a deletion."""

    revision: int
    epoch: int
    leader: LeaderRecord | None


class Answered(msgspec.Struct, frozen=True):
    """Election input: etcd executed a request; `succeeded` if its guards held."""

    request: Request
    succeeded: bool
    seen: EtcdState


class NotDone(msgspec.Struct, frozen=True):
    """Election input: an etcd request was not executed and never will be."""

    request: Request
    reason: str


class Unknown(msgspec.Struct, frozen=True):
    """Election input: an etcd request may have been executed, or may still be."""

    request: Request
    reason: str


def state_from_outcome(keys: Keys, outcome: Outcome) -> EtcdState:
    """Extract the leader and cluster configuration from an etcd transaction's reads."""
    leader = outcome.found.get(keys.leader)
    configuration = outcome.found.get(keys.configuration)
    return EtcdState(
        revision=outcome.revision,
        epoch=leader.mod_revision if leader else 0,
        leader=_parse_leader(leader.value, leader.mod_revision) if leader else None,
        configuration_revision=configuration.mod_revision if configuration else 0,
        configuration=_parse_configuration(configuration, outcome.revision),
    )


def state_from_listing(keys: Keys, listing: Listing) -> EtcdState:
    """Extract the leader and configuration from a listing of the cluster's keys."""
    found = {pair.key: pair for pair in listing.pairs}
    return state_from_outcome(keys, Outcome(True, listing.revision, found))


def input_from_change(keys: Keys, change: Changed) -> LeaderChanged | ConfigurationSeen | None:
    """Convert a watch event to an election input; None if it concerns another key."""
    if change.key == keys.leader:
        if change.value is None:
            return LeaderChanged(change.mod_revision, 0, None)
        epoch = change.mod_revision
        return LeaderChanged(epoch, epoch, _parse_leader(change.value, epoch))
    if change.key == keys.configuration:
        configuration = _parse_configuration(change, change.mod_revision)
        if configuration is not None:
            return ConfigurationSeen(configuration, change.mod_revision)
    return None


def _parse_leader(value: bytes, epoch: int) -> LeaderRecord | None:
    """Parse the leader key's value into a record with `epoch`; None if it is invalid."""
    record = LeaderRecord.from_json(value)
    return record and msgspec.structs.replace(record, epoch=epoch)


def _parse_configuration(pair: KeyValue | Changed | None, revision: int) -> Configuration | None:
    """Parse the configuration of an etcd at `revision`; None if absent, invalid or outdated.

    One that was copied from an earlier etcd may call an evicted replica in sync (X7). Only an
    operator deletes and recreates the key, so a former leader's write does not make it valid.
    """
    if pair is None or pair.value is None or is_copied(pair.create_revision, revision):
        return None
    try:
        return Configuration.from_json(pair.value)
    except ConfigurationError:
        return None
