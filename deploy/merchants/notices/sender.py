"""The sender: fills the outbox from the cluster, and delivers what is due."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final

from coordinator.runtime.clocks import wall_ms
from deploy.clusters import ClusterError
from deploy.merchants.leader import LeaderConnection
from deploy.merchants.notices.channels import Channels, DeliveryError
from deploy.merchants.notices.feed import Feed
from deploy.merchants.notices.message import Message
from deploy.merchants.notices.outbox import Outbox, State, destination
from deploy.merchants.notices.pause import ChannelPause
from deploy.merchants.notices.replies import Failure
from node.ledger.registry import Channel

POLL_INTERVAL_S: Final = 1.0
_IDLE_S: Final = 0.2
_MAX_UNCONFIRMED: Final = 3
"""A mail fails after this many copies without a reply, because a fax machine prints each."""

Log = Callable[[str], None]


async def run(leader: LeaderConnection, outbox: Outbox, channels: Channels, log: Log) -> None:
    """Queue and deliver maintenance notices to merchants until cancelled or the outbox fails.

    Deliveries continue while the cluster is down.
    """
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(_follow(leader, outbox, log))
            Dispatcher(outbox, channels, log).start(tasks)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from errors


async def _follow(leader: LeaderConnection, outbox: Outbox, log: Log) -> None:
    """Poll the cluster for maintenance starts, ends and changes, and queue merchant notices."""
    feed, reported = Feed(), ""
    merchants = feed.merchants
    while True:
        poll = partial(feed.poll, outbox.cursor())
        try:
            cursor, events = await asyncio.to_thread(leader.call, poll, 0)
        except ClusterError as problem:
            state = f"cannot read the cluster, and will catch up later: {problem}"
        else:
            if merchants is not feed.merchants:
                merchants = feed.merchants
                outbox.update_contacts(merchants, wall_ms())
            outbox.enqueue(cursor, events, merchants, wall_ms())
            state = f"following the cluster: {len(merchants):,} merchants"
            for event in events:
                log(f"{event.window.id} {event.kind}: queued")
        if state != reported:
            log(reported := state)
        await asyncio.sleep(POLL_INTERVAL_S)


class Dispatcher:
    """Delivers due messages concurrently, so that a dead recipient delays no other.

    Each channel has one pool of connections for first attempts and another for retries, and one
    destination can take at most a quarter of a pool. A channel pauses while its relay fails.
    """

    def __init__(self, outbox: Outbox, channels: Channels, log: Log) -> None:
        self._outbox = outbox
        self._channels = channels
        self._log = log
        self._finished = {channel: asyncio.Event() for channel in Channel}
        self._pauses = {channel: ChannelPause() for channel in Channel}

    def start(self, tasks: asyncio.TaskGroup) -> None:
        """Start a delivery task per channel in `tasks`, and replace the loop's default executor."""
        # A DNS lookup holds a thread of the default executor, even after its attempt has timed out.
        attempts = 2 * sum(map(self._channels.connections, Channel))
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * attempts))
        # Separately, because each search passes over the whole backlog of a busy destination.
        for channel in Channel:
            tasks.create_task(self._dispatch(channel, tasks))

    async def _dispatch(self, channel: Channel, tasks: asyncio.TaskGroup) -> None:
        """Start deliveries on one channel as messages become due."""
        pools: dict[bool, dict[str, str]] = {False: {}, True: {}}
        pause, version = self._pauses[channel], self._outbox.external_version()
        while True:
            self._finished[channel].clear()
            if version != (version := self._outbox.external_version()):
                pause.until_ms = 0  # `kessai notices retry` asks for an attempt now
            for retry, pool in pools.items():
                while message := self._next_due_message(channel, retry, pool):
                    pool[message.id] = destination(message.contact)
                    pause.start_attempt(self._channels.settings.retry, wall_ms())
                    tasks.create_task(self._attempt_delivery(message, pool, pause.failures))
            with suppress(TimeoutError):
                async with asyncio.timeout(_IDLE_S):
                    await self._finished[channel].wait()

    def _next_due_message(
        self, channel: Channel, retry: bool, pool: dict[str, str]
    ) -> Message | None:
        """Return the next due message that the channel's limits and pause allow, if any."""
        limit = self._channels.connections(channel)
        if len(pool) >= limit or wall_ms() < self._pauses[channel].until_ms:
            return None
        busy = [each for each, count in Counter(pool.values()).items() if count >= limit // 4]
        return self._outbox.next_due(channel, wall_ms(), retry=retry, in_flight=pool, busy=busy)

    async def _attempt_delivery(
        self, message: Message, pool: dict[str, str], failures: int
    ) -> None:
        """Send one message, record the outcome in the outbox, and free its connection slot.

        `failures` is the count of the channel's pause when the attempt was started.
        """
        if message.unconfirmed >= _MAX_UNCONFIRMED:
            reason = "the sender stopped before the relay replied; it may have arrived"
            self._record_failure(message, DeliveryError(reason))
        else:
            self._update_pause(message.contact.channel, await self._send(message), failures)
        del pool[message.id]
        self._finished[message.contact.channel].set()

    async def _send(self, message: Message) -> DeliveryError | None:
        """Send one message, record the outcome, and return the error if there was one."""
        try:
            await self._channels.send(message, partial(self._outbox.count_copy, message))
        except DeliveryError as error:
            self._record_failure(message, error)
            return error
        self._outbox.record(message, State.DELIVERED, wall_ms())
        return None

    def _update_pause(self, channel: Channel, error: DeliveryError | None, failures: int) -> None:
        """Pause or resume a channel after an attempt, and log a change."""
        pause = self._pauses[channel]
        was_paused = bool(pause.failures)
        failure = error.failure if error else None
        pause.record(failure, failures, self._channels.settings.retry, wall_ms())
        if bool(pause.failures) != was_paused:
            self._log(f"{channel}: resumed" if was_paused else f"{channel}: paused: {error}")

    def _record_failure(self, message: Message, error: DeliveryError) -> None:
        """Record a failed delivery, and schedule a retry or give up."""
        retry, now_ms = self._channels.settings.retry, wall_ms()
        what = f"{message.merchant} {message.contact.channel} {message.id}: {error}"
        unconfirmed = message.unconfirmed + (error.failure is Failure.UNCONFIRMED)
        if (
            error.permanent
            or unconfirmed >= _MAX_UNCONFIRMED
            or now_ms - message.queued_ms >= retry.give_up_s * 1000
        ):
            self._outbox.record(message, State.FAILED, now_ms, str(error))
            self._log(f"{what}; giving up")
            return
        backoff_s = retry.delay_s(message.attempts + 1) * random.uniform(0.8, 1.0)
        due_ms = now_ms + round(1000 * max(backoff_s, error.retry_after_s))
        self._outbox.record(message, State.PENDING, now_ms, str(error), due_ms, unconfirmed)
        if not message.attempts:
            self._log(f"{what}; retrying")
