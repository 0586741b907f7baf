"""Targets that spread the load over one, two or more nodes with the same CPU limit each."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from deploy.topology import Topology
from loadtest.bench.rounds import Ready, Server, Target


def scaled_targets(target: Target, topology: Topology, node_cpu: float) -> list[Target]:
    """Return benchmark targets that spread load over 1, 2, ... nodes of one shared cluster."""
    running: list[Ready] = []

    def server_with_nodes(count: int) -> Server:
        """Return connection details that send load to the leader and `count` - 1 other nodes."""
        server = running[0]()
        assert server.cluster is not None
        addresses = server.cluster.topology.terminal_endpoints.values()
        others = [each for each in addresses if each != server.address]
        return replace(server, also_send_to=others[: count - 1], node_cpu=node_cpu)

    @contextmanager
    def start(count: int) -> Iterator[Ready]:
        """Start or reuse the shared cluster; yield a function giving `count` nodes' addresses."""
        if running:
            yield partial(server_with_nodes, count)
            return
        with target.start() as ready:
            running.append(ready)
            try:
                yield partial(server_with_nodes, count)
            finally:
                running.clear()

    writers = len(topology.nodes) if topology.postgres else 1
    return [
        Target(f"{target.name}, load on {count}", partial(start, count))
        for count in range(1, writers + 1)
    ]
