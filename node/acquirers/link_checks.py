"""Times a node's links, and tests them with echoes when the leader asks about them (Q10)."""

import asyncio
import math
from collections import deque
from typing import Final

from node.acquirers.failover_policy import ASK_MS, GRACE_MS, OwnLink, PeerLink
from node.acquirers.link import RECONNECT_S, Link
from node.acquirers.messages import Kind
from node.acquirers.tasks import Tasks
from node.ledger.services import APPROVED

ECHO_MS: Final = 1_000.0
"""The least interval between these echoes, and the time in which one must be answered."""

FLAP_RESETS: Final = 3
STABLE_MS: Final = 5_000.0
"""A link that has lost `FLAP_RESETS` connections in a row is down until one lasts this long."""


class LinkCheck:
    """How long one link has been up or down. The owner calls `observe` often. Event loop only."""

    def __init__(self, link: Link, tasks: Tasks) -> None:
        self._link = link
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._is_up = False
        self._since = self._now_ms()  # of the last change of `_is_up`
        self._failed_at = self._confirmed_at = self._echo_at = -math.inf
        self._resets: deque[float] = deque(maxlen=FLAP_RESETS)  # since the last stable connection

    def _now_ms(self) -> float:
        """Return the event loop's monotonic time in milliseconds."""
        return self._loop.time() * 1000

    def observe(self) -> OwnLink:
        """Note any change of the link's state, and describe it as the leader's.

        A link that is only suspect counts as down if a new leader could repeat its payments.
        Otherwise a handover would decline payments that a stalled acquirer may yet answer.
        One that has just hung up does not count: a peer could show only that its echoes are
        answered too, and every new leader would hang up in turn.
        """
        now, link = self._now_ms(), self._link
        is_up = not (link.problem or link.is_suspect)
        if self._is_up and now - self._since >= STABLE_MS:
            self._resets.clear()
        if self._is_up and link.problem:
            self._resets.append(now)
        if is_up != self._is_up:
            # The rest of the grace period is long enough for one more of the link's own probes.
            self._is_up, self._since = is_up, now - (ASK_MS if link.is_suspect else 0.0)
        is_down = link.problem or (link.is_suspect and link.settings.repeats)
        attempt_ms = 1000 * (link.setup_limit_s + RECONNECT_S[-1])
        reconnect_ms = len(link.settings.all_addresses) * attempt_ms + ECHO_MS
        if link.has_hung_up:
            return OwnLink(0.0, reconnect_ms)
        if len(self._resets) == FLAP_RESETS:
            return OwnLink(max(now - self._resets[0], GRACE_MS), reconnect_ms)
        return OwnLink(now - self._since if is_down else 0.0, reconnect_ms)

    def report(self) -> PeerLink | None:
        """Describe the link as a peer's, or return None unless its last echo was answered.

        It also sends the next echo, if one is due.
        """
        self.observe()
        now = self._now_ms()
        if self._is_up and now - self._echo_at >= ECHO_MS:
            self._echo_at = now
            self._tasks.start(self._send_echo(now))
        working_since = max(self._since, self._failed_at)
        if not self._is_up or self._confirmed_at < working_since:
            return None
        return PeerLink(now - working_since, now - self._confirmed_at)

    async def _send_echo(self, sent_at: float) -> None:
        """Send one echo, and record its outcome. The link itself is not affected."""
        request = self._link.build_network_request(Kind.ECHO)
        response = await self._link.exchange(request, ECHO_MS / 1000)
        if response is not None and response.code == APPROVED:
            self._confirmed_at = sent_at
        else:
            self._failed_at = min(self._now_ms(), sent_at + ECHO_MS)
