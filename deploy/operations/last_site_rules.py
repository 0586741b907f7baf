"""Makes one site active in an etcd that it has to itself, and finds what was lost (rule X7).

The simulator runs this too. It follows a forced failover (X4), with two differences. The site does
not know whether it was in sync, so it keeps its newest log and treats everything later as lost.
And the other site cannot list that loss until it returns, so etcd keeps where the list must begin.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Final

import msgspec
from msgspec.structs import replace

from coordinator import site_switch
from coordinator.configuration import Configuration, ReplicaId, SwitchRefused, is_takeover_quorum
from coordinator.keyvalue import Delete, Get, KeyValueRequests, Put, Unchanged
from coordinator.records import Keys, LastSiteRecord
from coordinator.runtime.clocks import EventStamp
from deploy.clusters.cluster_status import read_records
from deploy.clusters.node_status import NodeStatus
from deploy.operations.forced_promotion import Fence
from deploy.operations.promotion_rules import ConcurrentChange, Survivors, choose_survivors
from kessai_wire.control_pb2 import FenceReply

_TAKEOVER_TIMEOUT_S: Final = 30.0
_RETRY_DELAY_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class KnownConfiguration:
    """A configuration that a node or etcd remembers, with its revision."""

    configuration: Configuration
    revision: int


def known_configurations(
    statuses: Iterable[NodeStatus], sites: Collection[str]
) -> list[KnownConfiguration]:
    """Return the nodes' configurations, the newest last. A node restarted without etcd has none."""
    known = []
    for status in statuses:
        if not status.active_site:
            continue
        in_sync = dict.fromkeys(sites, _parse_replicas(status.standby_in_sync))
        in_sync[status.active_site] = _parse_replicas(status.in_sync)
        configuration = Configuration(
            cluster_id=status.cluster_id,
            active_site=status.active_site,
            in_sync=in_sync,
            copies_min=status.copies_min,
            given_up=_parse_replicas(status.given_up),
            log_format=status.log_format,
            reference_base=status.reference_base,
        )
        known.append(KnownConfiguration(configuration, status.configuration_revision))
    return sorted(known, key=lambda each: each.revision)


def choose_newest_logs(
    replies: Mapping[str, FenceReply], given_up: frozenset[ReplicaId]
) -> Survivors:
    """Select the replicas with the newest log. Raises `SwitchRefused` if all are discarded.

    A forced failover also keeps replicas that only have what is known to be committed. Here the
    last entries may have been acknowledged too, and the election of such a replica would drop them.
    """
    eligible = choose_survivors(replies, given_up)
    if eligible is None:
        raise SwitchRefused("an earlier forced failover has discarded all of these replicas")
    ends = {
        replica: (replies[replica.node].last_epoch, replies[replica.node].last_index)
        for replica in eligible.survivors
    }
    epoch, index = max(ends.values())
    newest = frozenset(replica for replica, end in ends.items() if end == (epoch, index))
    return Survivors(newest, epoch, index, eligible.commit_index)


@dataclass(frozen=True, slots=True)
class SoleTakeover:
    """Makes site `to` active in `etcd`, which must be the copy that only this site uses.

    `nodes` are the statuses of that site's nodes from before etcd was copied. Each of them must
    answer `fence`: the operator has agreed to lose only what they all lack.
    """

    etcd: KeyValueRequests
    fence: Fence
    cluster: str
    to: str
    nodes: Collection[NodeStatus]
    sites: Collection[str]
    by: str
    stamp: Callable[[], EventStamp]

    async def run(self) -> Survivors:
        """Take over, and return the replicas that continue.

        It tries for a while, because the nodes must first find the new etcd. Raises `SwitchRefused`
        or `EtcdRequestError`.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _TAKEOVER_TIMEOUT_S
        while True:
            try:
                return await self._activate(await self._withdraw_configuration())
            except ConcurrentChange as problem:
                if loop.time() > deadline:
                    raise SwitchRefused(
                        f"site {self.to} has not taken over: {problem}. Run the command again"
                    ) from problem
            await asyncio.sleep(_RETRY_DELAY_S)

    async def _withdraw_configuration(self) -> LastSiteRecord:
        """Move the configuration to the key `last-site`, so that its own key can be created anew.

        The copy of etcd may be behind the nodes, so the newest configuration of all is kept.
        """
        keys = Keys(self.cluster)
        records = await read_records(self.etcd, self.cluster)
        earlier = records.last_site
        known = known_configurations(self.nodes, self.sites)
        # `records` lacks the copied configuration, which is only good as a starting point.
        for pair in (await self.etcd.transact((), (Get(keys.configuration),))).found.values():
            known.append(KnownConfiguration(Configuration.from_json(pair.value), pair.mod_revision))
        if earlier is not None:
            stored = Configuration.from_json(earlier.configuration.encode())
            known.append(KnownConfiguration(stored, earlier.revision))
        if not known:
            raise SwitchRefused(f"neither etcd nor a node of site {self.to} has a configuration")
        newest = max(known, key=lambda each: each.revision)
        discarded = {f"{node.node}/{node.disk}" for node in records.nodes if node.site != self.to}
        for each in known:
            others = each.configuration.members - each.configuration.in_sync[self.to]
            discarded.update(map(str, others))
        configuration = newest.configuration.to_json().decode()
        record = LastSiteRecord(self.to, configuration, newest.revision, frozenset(discarded))
        if earlier is not None and earlier.site == self.to:
            # The loss of that takeover has not been listed yet.
            record = replace(
                record,
                discarded=record.discarded | earlier.discarded,
                commit_index=earlier.commit_index,
                last_index=earlier.last_index,
                loss_file=earlier.loss_file,
                absent=earlier.absent,
            )
        outcome = await self.etcd.transact(
            (Unchanged(keys.configuration, records.revision),),
            (Put(keys.last_site, record.to_json()), Delete(keys.configuration)),
        )
        if not outcome.succeeded:
            raise ConcurrentChange("the configuration has changed")
        return record

    async def _activate(self, record: LastSiteRecord) -> Survivors:
        """Fence the site's replicas, and write the configuration in which they continue alone."""
        epoch = await site_switch.seize_leader_key(
            self.etcd, self.cluster, self.to, by=self.by, stamp=self.stamp()
        )
        replies = {node: each for node, each in (await self.fence(epoch)).items() if each.promised}
        if missing := sorted({node.node for node in self.nodes} - replies.keys()):
            raise ConcurrentChange(f"{', '.join(missing)} did not confirm the new epoch")
        before = Configuration.from_json(record.configuration.encode())
        chosen = choose_newest_logs(replies, before.given_up)
        in_sync = dict.fromkeys(before.in_sync, frozenset[ReplicaId]())
        in_sync[self.to] = chosen.survivors
        given_up = before.given_up | _parse_replicas(record.discarded)
        after = replace(before, active_site=self.to, in_sync=in_sync, given_up=given_up)
        # A node of release 0.5.0 accepts the copied configuration, and may have committed since.
        shared = min(chosen.commit_index, max(node.commit_index for node in self.nodes))
        if record.commit_index is not None:
            shared = min(shared, record.commit_index)
        record = replace(record, commit_index=shared, last_index=chosen.index)
        present = {ReplicaId(node, reply.disk_id) for node, reply in replies.items()}
        if not is_takeover_quorum(before, self.to, present):
            absent = {replica.node for replica in before.in_sync[self.to] - present}
            record = replace(record, absent=record.absent | absent)
        await self.etcd.put(Keys(self.cluster).last_site, record.to_json())
        why = (
            f"{self.by} makes site {self.to} serve alone, from index {chosen.index}; "
            "the other is confirmed to be off"
        )
        try:
            await site_switch.commit_forced_failover(
                self.etcd,
                self.cluster,
                0,  # the revision of a key that does not exist
                after,
                epoch=epoch,
                by=self.by,
                why=why,
                stamp=self.stamp(),
            )
        except SwitchRefused as problem:
            raise ConcurrentChange(str(problem)) from problem
        return chosen


class _Line(msgspec.Struct, frozen=True):
    """What identifies a line of a node's list of transactions."""

    kind: str
    key: str
    index: int


def lost_lines(
    record: LastSiteRecord, kept: Iterable[str], discarded: Iterable[Iterable[str]]
) -> Iterator[str]:
    """Yield each transaction that only the discarded replicas have, once.

    All lines are a node's transactions after `record.commit_index`: `kept` from the last site, and
    `discarded` from each discarded replica. A record replaces another replica's line that lists the
    same request only as possible.
    """
    decode = msgspec.json.Decoder(_Line).decode
    survived = {
        (line.key, line.index)
        for line in map(decode, kept)
        if line.kind == "record" and line.index <= record.last_index
    }
    listed: set[str] = set()
    possible: dict[str, str] = {}
    for text in chain.from_iterable(discarded):
        line = decode(text)
        if line.key in listed or (line.key, line.index) in survived:
            continue
        if line.kind == "possible":
            possible.setdefault(line.key, text)
        else:
            listed.add(line.key)
            yield text
    yield from (text for key, text in possible.items() if key not in listed)


def _parse_replicas(written: Iterable[str]) -> frozenset[ReplicaId]:
    """Parse replica ids that are written as `node/disk`."""
    return frozenset(map(ReplicaId.parse, written))
