"""Looks at a cluster once a second, for however many pages, and keeps what they show."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import Final

from coordinator.etcd import Registry as Etcd
from coordinator.event_log import events
from coordinator.keyvalue import RegistryError
from coordinator.records import EventRecord
from coordinator.tls import CertificateError
from deploy.clusters import etcd_health
from deploy.clusters.cluster_status import ClusterStatus, read_records
from deploy.clusters.node_client import Control, ControlError, NodeStatus, StatusPoll, leader_of
from deploy.topology import Topology
from deploy.web.course import Course
from kessai_wire.control_pb2 import CourseReply
from node.ledger.windows import Window, decode_windows

EVERY_S: Final = 1.0
_ANEW: Final = 3600
_RARELY: Final = 5
"""Windows, and etcd's health, are looked at every so many times."""


@dataclass(frozen=True, slots=True)
class Seen:
    """All that the console shows, as of `sight.at_ms`."""

    sight: ClusterStatus
    events: tuple[EventRecord, ...] = ()
    windows: tuple[Window, ...] = ()


class Observer:
    """Looks at the cluster of `topology`, or what `now` says that it is made of by then. `seen` is
    the last look, `course` what it was before."""

    def __init__(self, topology: Topology, now: Callable[[], Topology] | None = None) -> None:
        self._topology = topology
        self._now = now or (lambda: topology)
        self._missed = False
        self.course = Course()
        self.seen = Seen(ClusterStatus(topology, dict.fromkeys(topology.control_endpoints)))
        self.looks = 0

    async def run(self) -> None:
        """Look until cancelled."""
        topology = self._topology
        registry = Etcd(
            topology.etcd_endpoints, topology.timings.etcd_deadline_ms, topology.credentials()
        )
        try:
            while True:
                self._topology = self._now()
                with closing(StatusPoll(self._topology.control_endpoints)) as poll:
                    # New connections now and then: certificates are renewed.
                    until = self.looks + _ANEW
                    while self._now() == self._topology and self.looks < until:
                        began = time.monotonic()
                        try:
                            await self._look(registry, poll)
                        except CertificateError:  # its folder is gone, and the cluster with it
                            nobody = dict.fromkeys(self._topology.control_endpoints)
                            gone = replace(self.seen.sight, statuses=nobody, records=None)
                            self.seen = replace(self.seen, sight=gone)
                        await asyncio.sleep(max(0.0, EVERY_S - (time.monotonic() - began)))
        finally:
            await registry.close()

    async def _look(self, registry: Etcd, poll: StatusPoll) -> None:
        rarely = self.looks % _RARELY == 0
        statuses, records = await asyncio.gather(
            asyncio.to_thread(poll.ask, 0.8), self._read(registry)
        )
        now_ms = time.time_ns() // 1_000_000
        sight = replace(records.sight, topology=self._topology, statuses=statuses, at_ms=now_ms)
        seen = replace(records, sight=sight)
        if rarely:
            seen = replace(seen, sight=seen.sight.with_etcd_health(await self._health()))
        leader = leader_of(statuses)
        if leader is None and not self._missed and self.seen.sight.leader is not None:
            self._missed = True  # one answer may be late
            return
        self._missed = False
        if leader is not None:
            with suppress(ControlError):
                course, windows = await asyncio.to_thread(self._ask_leader, leader)
                self.course.hear(zip(course.index, course.stamp_ms, course.settled, strict=True))
                self.course.look(now_ms, leader.node, tuple(course.waits))
                seen = replace(seen, windows=windows)
        self.seen = seen
        self.looks += 1

    async def _read(self, registry: Etcd) -> Seen:
        """What etcd holds; the rest as it was."""
        name = self._topology.cluster
        try:
            records = await read_records(registry, name)
            found = tuple(await events(registry, name))
        except RegistryError as problem:
            sight = replace(self.seen.sight, records=None, etcd_problem=str(problem))
            return replace(self.seen, sight=sight)
        sight = replace(self.seen.sight, records=records, etcd_problem="")
        return replace(self.seen, sight=sight, events=found)

    async def _health(self) -> dict[str, etcd_health.Health]:
        members, tls = self._topology.etcd, self._topology.credentials()
        asked = (asyncio.to_thread(etcd_health.health, each.client, tls) for each in members)
        return dict(zip((each.name for each in members), await asyncio.gather(*asked), strict=True))

    def _ask_leader(self, leader: NodeStatus) -> tuple[CourseReply, tuple[Window, ...]]:
        with Control(self._topology.control_endpoints[leader.node]) as control:
            course = control.course(self.course.last_index)
            if self.looks % _RARELY:
                return course, self.seen.windows
            return course, decode_windows(control.windows().windows).windows
