"""A client's view of its cluster: where to send calls, and the reads that need no journal."""

import dataclasses
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from kessai_client import exceptions, outcomes, results
from kessai_client.call import RecordedCall
from kessai_client.discovery import (
    LIST_NODES,
    NodeList,
    Operation,
    can_call_directly,
    new_call,
    probe,
)
from kessai_client.endpoints import Directory
from kessai_client.node_cache import NodeCache
from kessai_client.outcomes import Outcome
from kessai_client.records import Result
from kessai_client.request import REVERSIBLE, Call, Request, Total
from kessai_client.results import Transaction
from kessai_client.retry import RetryPolicy
from kessai_client.transport import BasePool, monotonic_ms
from kessai_client.validation import validate
from kessai_client.wire import Response
from kessai_wire import settlement_pb2 as pb
from kessai_wire.values import State

REFRESH_INTERVAL_MS: Final = 60_000.0
_RECONNECT_INTERVAL_MS: Final = 5_000.0
_log = logging.getLogger("kessai.client")


class Router(ABC):
    """Sends calls to the nodes of a cluster, and reads its ledger."""

    @abstractmethod
    def connect(self) -> Operation[None]:
        """Prepare for the first call. May raise `UnavailableError`."""

    @abstractmethod
    def call(self, request: Request) -> Operation[RecordedCall]:
        """Retry a request until it has a result or its deadline passes."""

    def inquire(self, merchant: str, key: str) -> Operation[Transaction | None]:
        """Look up a key in the ledger. Raises `ArchivedError` if it may have left the ledger."""
        response = yield from self._read(Request(merchant, "", 0, call=Call.INQUIRE, target=key))
        assert isinstance(response, pb.InquireReply)
        return results.to_transaction(response) if response.found else None

    def totals(self, merchant: str, terminal: str) -> Operation[tuple[Total, ...]]:
        """Read a terminal's totals since its last daily close."""
        response = yield from self._read(Request(merchant, terminal, 0, call=Call.INTERIM))
        assert isinstance(response, pb.InterimReply)
        return results.to_totals(response.totals)

    def check_reversal(self, outcome: Outcome) -> Operation[Outcome]:
        """Look up a replayed approval, and return it only if it has not been reversed since.

        The cluster replays a payment's approval even after its reversal. Any other outcome is
        returned as it is.
        """
        request = outcome.request
        if not (outcome.result is Result.OK and outcome.is_replayed and request.type in REVERSIBLE):
            return outcome
        try:
            found = yield from self.inquire(request.merchant, request.key)
        except exceptions.KessaiError as error:
            return outcome.as_unknown(
                f"{request.key} was approved, but may have been reversed since ({error})"
            )
        if found is not None and found.state is State.REVERSED:
            return outcome.as_refused("REVERSED", f"{request.key} was reversed")
        return outcome

    def _read(self, request: Request) -> Operation[Response | None]:
        """Send a read-only request and return its response; raise if it is refused or fails."""
        validate(request)
        yield from self.connect()
        call = yield from self.call(request)
        outcome = outcomes.decide_read(call)
        if outcome.result is Result.REFUSED:
            raise outcome.rejection()
        if outcome.is_archived:
            raise outcome.unknown_error(request.target)
        if outcome.result is Result.UNKNOWN:
            raise _unavailable_error(call)
        return outcome.response


class ClusterView(Router):
    """Discovers the nodes and routes calls to them. Its operations may run concurrently.

    `proxy` says whether the seeds are the only way to the cluster; None finds that out.
    """

    def __init__(
        self,
        address: str | Sequence[str],
        channels: BasePool,
        policy: RetryPolicy,
        proxy: bool | None,
        cache: Path | None,
    ) -> None:
        if not isinstance(policy, RetryPolicy):
            raise exceptions.ConfigurationError(f"retry must be a RetryPolicy, not {policy!r}")
        for name, value in dataclasses.asdict(policy).items():
            if not value > 0:
                raise exceptions.ConfigurationError(f"retry: {name} must be positive")
        if not isinstance(proxy, bool | None):
            raise exceptions.ConfigurationError(f"proxy must be True, False or None, not {proxy!r}")
        self._seeds = _parse_addresses(address)
        self._channels = channels
        self._policy = policy
        self._proxy = proxy
        self._direct = proxy is False
        self._cache = NodeCache(cache, self._seeds) if cache and not proxy else None
        self._remembered = self._cache.load() if self._cache else None
        self._listed: NodeList | None = None
        self._connected = False
        self._refresh_at_ms = self._reconnect_at_ms = -math.inf
        # Until the seeds are known to be nodes, a leader hint could lead to another cluster.
        self.nodes = Directory(self._seeds, proxied=not self._direct)
        self._selector = self.nodes.selector()

    def connect(self) -> Operation[None]:
        """Discover the cluster on first use, or raise `UnavailableError` if no node responds.

        Requiring one response first means that a wrong address leaves no payment in doubt.
        """
        if not self._connected:
            call = yield from self._discover(self._policy.deadline_ms)
            if not self._connected:
                raise _unavailable_error(call, "; check the address and the `tls` certificate")

    def call(self, request: Request) -> Operation[RecordedCall]:
        """Retry a request until it has a result or its deadline passes."""
        if monotonic_ms() >= self._refresh_at_ms:
            if self._connected:  # one refresh is enough for concurrent operations
                self._refresh_at_ms = monotonic_ms() + REFRESH_INTERVAL_MS
            yield from self._discover(self._policy.attempt_timeout_ms)
        call = new_call(request, self._selector, self._policy)
        yield call, self._policy.deadline_ms
        if call.attempt.result is None and self.nodes.proxied:
            self._reconnect()
        return call

    def _reconnect(self) -> None:
        """Drop the connections to the proxy, so that it can choose another node.

        This follows a call that ran out of time, at most once in `_RECONNECT_INTERVAL_MS`.
        The next call first checks whether the proxy is down.
        """
        if monotonic_ms() >= self._reconnect_at_ms:
            self._reconnect_at_ms = monotonic_ms() + _RECONNECT_INTERVAL_MS
            self._refresh_at_ms = -math.inf
            self._channels.discard(self._seeds)

    def _discover(self, within_ms: float) -> Operation[RecordedCall]:
        """Request the cluster's node list, update the routing, and return the ListNodes call."""
        if self._remembered is not None and not self._connected:
            call = yield from self._list_nodes_with_fallback(self._remembered, within_ms)
        else:
            call = new_call(LIST_NODES, self._selector, self._policy)
            yield call, within_ms
        responded = call.attempt.result is not None
        if not responded and self._listed is None:
            return call
        responder = call.last.endpoint if call.last and responded else ""
        listed = NodeList.from_call(call) or self._listed
        replaced = self._report_replacement(listed, responder)
        if replaced and self._listed and self._proxy is None:
            self._direct = False
            self._update_routing(self._listed, "")
            if responder not in self._seeds:  # the seeds decide which cluster is meant
                return (yield from self._discover(within_ms))
        # A probe delays a payment, so it is repeated only if the proxy has failed or was moved.
        if listed and (self._listed is None or replaced or not responded):
            yield from self._enable_direct_calls(listed, responder)
        if listed is None and len(self._seeds) == 1 and not (self._connected or self._proxy):
            _log.warning(
                "%s cannot list its cluster; pass every address for failover", *self._seeds
            )
        self._update_routing(listed, responder)
        self._connected = True
        self._refresh_at_ms = monotonic_ms() + REFRESH_INTERVAL_MS
        return call

    def _report_replacement(self, listed: NodeList | None, responder: str) -> bool:
        """Warn and return True if a node list comes from a different cluster than before."""
        old, new = (each and each.cluster_id for each in (self._listed or self._remembered, listed))
        if not old or not new or old == new:
            return False
        _log.warning("%s now leads to cluster %s, not to cluster %s", responder, new, old)
        return True

    def _enable_direct_calls(self, listed: NodeList, responder: str) -> Operation[None]:
        """Enable calls that bypass the proxy if the listed nodes are directly reachable.

        A failed check never undoes the success of another.
        """
        if self._direct or self._proxy:
            return
        known = (*self._seeds, responder)
        if (yield from can_call_directly(listed, known, self._channels, self._policy)):
            self._direct = True

    def _list_nodes_with_fallback(
        self, remembered: NodeList, within_ms: float
    ) -> Operation[RecordedCall]:
        """Request the node list from the seed addresses, falling back to the cached nodes.

        The seeds are tried alone first, because they may have been moved to another cluster.
        """
        call = yield from probe(Directory(self._seeds), self._policy)
        if call.attempt.result is not None:
            return call
        nodes = remembered.with_seeds(self._seeds)
        call = new_call(LIST_NODES, nodes.selector(first=1), self._policy)
        yield call, within_ms
        if call.attempt.result is None or (call.last and call.last.endpoint in self._seeds):
            return call
        listed = NodeList.from_call(call)
        if listed is not None and remembered.is_same_cluster(listed):
            return call
        _log.warning("the remembered nodes no longer belong to the same cluster; ignoring them")
        self._remembered = None
        self._channels.discard(set(nodes.addresses).difference(self._seeds))
        return (yield from probe(Directory(self._seeds), self._policy))

    def _update_routing(self, listed: NodeList | None, responder: str) -> None:
        """Set the addresses to call: the discovered nodes if reachable, else only the configured.

        The node cache file is updated too.
        """
        if listed is None:
            nodes = Directory(self._seeds, proxied=bool(self._proxy))
        elif self._direct:
            nodes = listed.with_seeds(self._seeds)
        else:
            nodes = Directory(self._seeds, proxied=True)
        if nodes != self.nodes:
            selector = nodes.selector()
            if responder in nodes.endpoints:
                selector.preferred = responder
            self.nodes, self._selector = nodes, selector
        self._listed = listed
        remembered = listed if self._direct else None
        if self._cache and listed and remembered != self._remembered:
            self._remembered = remembered
            self._cache.save(remembered)


def _unavailable_error(call: RecordedCall, advice: str = "") -> exceptions.UnavailableError:
    """Build the `UnavailableError` that names a failed call's endpoints and last error."""
    return exceptions.UnavailableError(
        f"request to {', '.join(call.endpoints)} failed ({call.last_error}){advice}"
    )


def _parse_addresses(address: str | Sequence[str]) -> tuple[str, ...]:
    """Return the HOST:PORT addresses in a string or sequence, or raise `ConfigurationError`."""
    given = address.replace(",", " ").split() if isinstance(address, str) else address
    addresses = tuple(given) if isinstance(given, Iterable) else (given,)
    for each in addresses or ("",):
        host, _, port = (each if isinstance(each, str) else "").rpartition(":")
        valid_port = port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536
        if not host or "/" in host or not valid_port:
            raise exceptions.ConfigurationError(
                f"invalid address {each!r}: expected HOST:PORT, such as 127.0.0.1:7101"
            )
    return addresses
