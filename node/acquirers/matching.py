"""Finds the request that a response answers, also if field 37 does not name it. No I/O."""

from collections import OrderedDict
from typing import NamedTuple

from node.acquirers.messages import InvalidMessage


class Trace(NamedTuple):
    """The fields by which a message is recognised. Each is empty if the message lacks it.

    `terminal` is field 41 or, without it, item TI. `function` is field 3, or 70 in an 0800.
    """

    request_type: str
    rrn: str
    stan: str
    terminal: str
    time: str
    merchant: str
    amount: str
    function: str

    @property
    def key(self) -> tuple[str, str, str]:
        """The standard's key of a message: its type, and fields 11 and 41."""
        return self.request_type, self.stan, self.terminal


class SentRequests:
    """Remembers the latest `capacity` requests of one connection, answered or not.

    Unless `has_unique_stans`, a terminal can use a STAN again, so field 7 must agree as well.
    """

    def __init__(self, capacity: int, *, has_unique_stans: bool) -> None:
        self._capacity = capacity
        self._has_unique_stans = has_unique_stans
        self._by_rrn: OrderedDict[tuple[str, str], Trace] = OrderedDict()
        self._by_key: dict[tuple[str, str, str], list[Trace]] = {}

    def add(self, request: Trace) -> None:
        """Remember a request, in place of an earlier copy of it."""
        identity = (request.request_type, request.rrn)
        if (earlier := self._by_rrn.pop(identity, None)) is not None:
            self._unindex(earlier)
        self._by_rrn[identity] = request
        self._by_key.setdefault(request.key, []).append(request)
        if len(self._by_rrn) > self._capacity:
            self._unindex(self._by_rrn.popitem(last=False)[1])

    def _unindex(self, request: Trace) -> None:
        """Remove a request from the index by key."""
        sharing = self._by_key[request.key]
        sharing.remove(request)
        if not sharing:
            del self._by_key[request.key]

    def find_rrn(self, response: Trace) -> str:
        """Return the RRN of the request that a response answers. Raises `InvalidMessage`.

        A response whose fields fit several requests is refused, since it could be any of theirs.
        If they fit none, its own RRN is returned: the request may be another connection's.
        """
        named = self._by_rrn.get((response.request_type, response.rrn))
        fitting = [
            each for each in self._by_key.get(response.key, ()) if self._fits(each, response)
        ]
        if named is not None:
            has_other_stan = self._has_unique_stans and response.stan not in ("", named.stan)
            if has_other_stan or (fitting and named not in fitting):
                raise InvalidMessage("field 37 names one request, and field 11 another")
            return named.rrn
        if len(fitting) > 1:
            fitting = [each for each in fitting if each.time == response.time]
            if len(fitting) != 1:
                raise InvalidMessage("field 37 names no request, and fields 11 and 41 fit several")
        if fitting:
            return fitting[0].rrn
        if not response.rrn:
            raise InvalidMessage("field 37 is missing or invalid, and field 11 names no request")
        return response.rrn

    def _fits(self, request: Trace, response: Trace) -> bool:
        """Whether a response with a request's key has no field that contradicts the request."""
        needs_same_time = bool(request.terminal) and not self._has_unique_stans
        return (
            response.merchant in ("", request.merchant)
            and response.amount in ("", request.amount)
            and response.function in ("", request.function)
            and (not needs_same_time or response.time in ("", request.time))
        )
