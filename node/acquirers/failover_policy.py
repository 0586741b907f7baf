"""Decides where leadership should move because of the links to acquirers (Q10). No I/O.

A move must gain a link and lose none, so leadership cannot return while the links stay as they are.
Times are milliseconds.

- A link that has lost three connections in a row also counts as lost, from the first of those
  failures until a connection has lasted 5 s.
- While a link is down, the leader sends LinkQuery. Each peer then sends an echo on each of its
  links once a second, and reports those that answered within a second.
- A peer gains a link only by an echo that it sent after the leader's link went down. Nothing moves,
  therefore, when the acquirer is down for everyone.
- The peer's link must also have worked since before the leader's went down, or for as long as the
  leader needs to try every address again. Nothing moves, therefore, when the acquirer returns and a
  peer signs on first.
- With `repeats`, a link also counts as down while it is signed on but *suspect*: it has answered
  nothing for 1.5 s, or for twice the longest silence from which it has lately recovered. Without
  `repeats`, a handover would decline payments that may yet be answered, so the leader waits for the
  timeout.
- A node that has left for lack of a link *rests* for 10 s, and is no target meanwhile. Each relapse
  within ten minutes doubles that time, up to a minute.
- The leader prefers its own site, then the most links, then a node that is not slow.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

GRACE_MS: Final = 1_000.0
"""How long a link may be down before it counts as lost. It tries to reconnect meanwhile."""

ASK_MS: Final = 400.0
"""How long a link may be down before the leader has its peers test theirs."""

_SPREAD_MS: Final = 300.0
"""How much later than the leader's a peer's link may fail in an outage for everyone."""

CONFIRMED_MS: Final = 2_500.0
"""An answered echo shows for this long that a peer's link works."""


class OwnLink(msgspec.Struct, frozen=True):
    """The leader's link to one acquirer.

    `down_ms` is 0 while it works. `reconnect_ms` is the longest that it needs to sign on
    again once the acquirer is back.
    """

    down_ms: float
    reconnect_ms: float

    @property
    def is_lost(self) -> bool:
        """Whether it has been down for so long that another node should take over."""
        return self.down_ms >= GRACE_MS


class PeerLink(msgspec.Struct, frozen=True):
    """A peer's signed-on link.

    It has worked without a failure for `working_ms`, and its last answered echo was sent
    `confirmed_ms` ago.
    """

    working_ms: float
    confirmed_ms: float


class Candidate(msgspec.Struct, frozen=True):
    """An in-sync peer that responds. `links` is None if it has not reported them.

    `is_local` means that it is in the leader's site. A peer `is_resting` for a while after it has
    given up leadership for lack of a link.
    """

    node: str
    is_local: bool
    links: Mapping[str, PeerLink] | None
    is_resting: bool = False
    is_slow: bool = False


class Move(msgspec.Struct, frozen=True):
    """The peer that should lead, and the acquirers that this would make reachable again."""

    target: Candidate
    gained: frozenset[str]


def choose_move(own: Mapping[str, OwnLink], peers: Sequence[Candidate]) -> Move | None:
    """Return the best peer to lead instead of a leader with these links, or None to stay.

    A peer in the standby site is chosen only for a link that no local peer could restore.
    """
    moves = [
        Move(peer, gained)
        for peer in peers
        if may_succeed(own, peer) and (gained := _find_gains(own, peer))
    ]
    local = [move for move in moves if move.target.is_local]
    best = min(local or moves, key=_rank, default=None)
    if best is None or local:
        return best
    return best if _is_worth_a_switch(own, peers, best) else None


def may_succeed(own: Mapping[str, OwnLink], peer: Candidate) -> bool:
    """Whether a peer may be given leadership, also by a slow leader (H3)."""
    return not peer.is_resting and _find_kept(own) <= _find_confirmed(peer)


def may_leave_site(own: Mapping[str, OwnLink], peers: Sequence[Candidate]) -> bool:
    """Whether the standby has offered to take over from a slow site, and loses no link (H4)."""
    standby = [peer for peer in peers if not peer.is_local]
    return any(
        may_succeed(own, peer) and _is_worth_a_switch(own, standby, Move(peer, frozenset()))
        for peer in standby
    )


def _rank(move: Move) -> tuple[int, bool, str]:
    """Order moves from best to worst. A slow node with a link is better than any without."""
    return -len(move.gained), move.target.is_slow, move.target.node


def _find_kept(own: Mapping[str, OwnLink]) -> frozenset[str]:
    """Return the acquirers whose link the leader has not lost."""
    return frozenset(name for name, link in own.items() if not link.is_lost)


def _find_confirmed(peer: Candidate) -> frozenset[str]:
    """Return the acquirers that have recently answered a peer's echo."""
    links = peer.links or {}
    return frozenset(name for name in links if links[name].confirmed_ms <= CONFIRMED_MS)


def _find_gains(own: Mapping[str, OwnLink], peer: Candidate) -> frozenset[str]:
    """Return the acquirers that a peer reaches while the leader cannot."""
    gained = set()
    for name, theirs in (peer.links or {}).items():
        if (mine := own.get(name)) is None or not mine.is_lost:
            continue
        # An earlier echo may predate an outage that the peer has not noticed yet.
        is_confirmed = theirs.confirmed_ms <= min(CONFIRMED_MS, mine.down_ms - _SPREAD_MS)
        # After an outage for everyone, the peer may only have been the first to sign on.
        is_settled = theirs.working_ms >= min(mine.down_ms, mine.reconnect_ms)
        if is_confirmed and is_settled:
            gained.add(name)
    return frozenset(gained)


def _is_worth_a_switch(own: Mapping[str, OwnLink], peers: Sequence[Candidate], move: Move) -> bool:
    """Whether only the standby site can restore a link, and no election there can lose one."""
    kept, best = _find_kept(own), _find_confirmed(move.target)
    for peer in peers:
        confirmed = _find_confirmed(peer)
        if peer.is_local:
            if kept <= confirmed and confirmed & move.gained:
                return False  # it may take over once it has settled or rested
        elif peer.links is None or not (kept | move.gained <= confirmed or confirmed < best):
            return False  # if it won the election, it might not hand over to the target
    return True
