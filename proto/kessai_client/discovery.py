"""Learns a cluster's nodes through the ListNodes RPC, and whether they can be called directly.

A given address that the cluster does not list is another name of a node, or a load balancer or
tunnel. Behind the latter, the listed addresses may be unreachable or lead to another cluster, so
they are used only after one of them has identified itself as part of the same cluster.
"""

import random
from collections.abc import Generator
from dataclasses import replace
from typing import Final, cast

import msgspec

from kessai_client.call import CallContext, RecordedCall
from kessai_client.endpoints import Directory, EndpointSelector
from kessai_client.request import Call, Request
from kessai_client.retry import RetryPolicy, Send, WaitUntil
from kessai_client.transport import BasePool, ChannelPool, monotonic_ms, run_call
from kessai_client.wire import AttemptResult
from kessai_wire import settlement_pb2 as pb

Step = tuple[RecordedCall, float]
"""A call to run, and its time limit in milliseconds."""
type Operation[T] = Generator[Step, None, T]
"""Yields the calls that it needs. Run each to completion before advancing the generator."""

LIST_NODES: Final = Request("", "", 0, call=Call.LIST_NODES)
_CONTEXT: Final = CallContext(monotonic_ms, random.SystemRandom().random, lambda record: None)


class NodeList(msgspec.Struct, frozen=True):
    """The addresses that a cluster lists for its nodes. Older nodes report no `cluster_id`."""

    nodes: Directory
    cluster_id: str = ""

    @classmethod
    def from_call(cls, call: RecordedCall) -> NodeList | None:
        """Read a finished ListNodes call. None if it failed, as it does on older nodes."""
        response = call.attempt.response
        if not isinstance(response, pb.ListNodesReply) or not response.nodes:
            return None
        nodes = sorted(response.nodes, key=lambda node: node.name)
        directory = Directory(
            endpoints=tuple(node.endpoint for node in nodes),
            sites={node.endpoint: node.site for node in nodes},
            paths={node.endpoint: tuple(node.paths) for node in nodes if node.paths},
        )
        return cls(directory, response.cluster_id)

    def includes_any(self, addresses: tuple[str, ...]) -> bool:
        """Whether any of the given addresses belongs to a listed node."""
        return not set(self.nodes.addresses).isdisjoint(addresses)

    def is_same_cluster(self, other: NodeList) -> bool:
        """Whether another node list has the same cluster ID or, if we have none, the same nodes."""
        if self.cluster_id:
            return self.cluster_id == other.cluster_id
        return self.nodes == other.nodes

    def with_seeds(self, seeds: tuple[str, ...]) -> Directory:
        """Return a directory of the seed addresses followed by the listed nodes.

        A seed may become the only way in, so all are kept.
        """
        endpoints = tuple(dict.fromkeys([*seeds, *self.nodes.endpoints]))
        return msgspec.structs.replace(self.nodes, endpoints=endpoints)


class _Probe(RecordedCall):
    """A call that gives up when it has failed once per address and certificate name."""

    _failures = 0
    _rounds = 1

    def on_attempt(self, attempt: AttemptResult) -> Send | WaitUntil | None:
        """Return the next retry of a reachability test, or None on a result or too many failures.

        The limit is the number of addresses.

        A certificate name mismatch doubles that limit.
        """
        action = super().on_attempt(attempt)
        self._failures += 1
        if attempt.is_name_mismatch:
            self._rounds = 2
        paths = sum(map(len, self._selector.paths.values()))
        if action is not None and self._failures >= self._rounds * (len(self.endpoints) + paths):
            self.give_up()
            return None
        return action


def new_call(
    request: Request,
    selector: EndpointSelector,
    policy: RetryPolicy,
    kind: type[RecordedCall] = RecordedCall,
) -> RecordedCall:
    """Create a retrying RPC call that uses the system clock and is not journaled."""
    return kind(
        request.key,
        request,
        intended_ms=monotonic_ms(),
        selector=selector,
        policy=policy,
        context=_CONTEXT,
    )


def probe(nodes: Directory, policy: RetryPolicy) -> Operation[RecordedCall]:
    """Request the node list with a short timeout, to test whether `nodes` are reachable."""
    policy = replace(policy, backoff_cap_ms=1.0)
    call = new_call(LIST_NODES, nodes.selector(), policy, _Probe)
    yield call, min(2 * policy.attempt_timeout_ms, policy.deadline_ms)
    return call


def can_call_directly(
    listed: NodeList, seeds: tuple[str, ...], channels: BasePool, policy: RetryPolicy
) -> Operation[bool]:
    """Whether the client can reach the listed nodes at their own addresses, without a proxy."""
    if listed.includes_any(seeds):
        return True
    found = NodeList.from_call((yield from probe(listed.nodes, policy)))
    if found is not None and listed.is_same_cluster(found):
        return True
    channels.discard(listed.nodes.addresses)
    return False


def run_operation[T](operation: Operation[T], channels: ChannelPool) -> T:
    """Make each RPC that `operation` yields, blocking, and return the operation's result."""
    while True:
        try:
            call, within_ms = next(operation)
        except StopIteration as finished:
            return cast("T", finished.value)
        run_call(call, channels, within_ms=within_ms)


def discover(seeds: tuple[str, ...], channels: ChannelPool, within_ms: float) -> Directory | None:
    """Ask the seed addresses for the cluster's nodes; return the addresses to call, or None."""
    call = new_call(LIST_NODES, EndpointSelector.create(seeds), RetryPolicy())
    run_call(call, channels, within_ms=within_ms)
    if (listed := NodeList.from_call(call)) is None:
        return None
    if run_operation(can_call_directly(listed, seeds, channels, RetryPolicy()), channels):
        return listed.with_seeds(seeds)
    return Directory(seeds, proxied=True)


def detect_proxy(nodes: Directory, channels: ChannelPool, policy: RetryPolicy) -> Directory:
    """Test whether the nodes are behind a proxy, and return their directory marked accordingly.

    They count as proxied unless direct calls look possible.
    """
    call = run_operation(probe(nodes, policy), channels)
    if call.attempt.result is None:  # relaying is safe either way, but following a hint is not
        return msgspec.structs.replace(nodes, proxied=True)
    if (listed := NodeList.from_call(call)) is None:
        return nodes
    direct = run_operation(can_call_directly(listed, nodes.addresses, channels, policy), channels)
    return msgspec.structs.replace(nodes, proxied=not direct)
