"""Learns a cluster's nodes from any one of them, through the ListNodes RPC."""

from __future__ import annotations

import random
from typing import Final

from kessai_client.call import CallContext, RecordedCall
from kessai_client.endpoints import Directory, EndpointSelector
from kessai_client.request import Call, Request
from kessai_client.retry import RetryPolicy
from kessai_client.transport import ChannelPool, monotonic_ms, run_call
from kessai_wire import settlement_pb2 as pb

LIST_NODES: Final = Request("", "", 0, call=Call.LIST_NODES)
_CONTEXT: Final = CallContext(monotonic_ms, random.SystemRandom().random, lambda record: None)


def new_call(request: Request, selector: EndpointSelector, policy: RetryPolicy) -> RecordedCall:
    """Create a call on the system clock that writes no history."""
    return RecordedCall(
        request.key,
        request,
        intended_ms=monotonic_ms(),
        selector=selector,
        policy=policy,
        context=_CONTEXT,
    )


def listed_nodes(call: RecordedCall, seeds: tuple[str, ...]) -> Directory | None:
    """Read a finished ListNodes call. None if it failed, as it does on older nodes.

    The seeds stay in the directory: one may be a load balancer, and the only way in.
    """
    response = call.attempt.response
    if not isinstance(response, pb.ListNodesReply):
        return None
    nodes = sorted(response.nodes, key=lambda node: node.name)
    return Directory(
        endpoints=tuple(dict.fromkeys([*seeds, *(node.endpoint for node in nodes)])),
        sites={node.endpoint: node.site for node in nodes},
        paths={node.endpoint: tuple(node.paths) for node in nodes if node.paths},
    )


def discover(seeds: tuple[str, ...], channels: ChannelPool, within_ms: float) -> Directory | None:
    """Fetch the node list from the first seed that responds. None if there is no list."""
    call = new_call(LIST_NODES, EndpointSelector.create(seeds), RetryPolicy())
    run_call(call, channels, within_ms=within_ms)
    return listed_nodes(call, seeds)
