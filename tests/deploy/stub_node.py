"""A program that stands in for a settlement node: it answers Status and does nothing else.

It leads if its name is the first of the cluster's, so that a cluster of it becomes ready. A file
`refuse` in its data folder makes it end at once.
"""

import sys
from concurrent import futures
from pathlib import Path

import grpc

from coordinator.runtime.clocks import wall_ms
from kessai_wire import control_pb2 as pb
from kessai_wire import control_pb2_grpc
from node.settings import Settings, load


class StubControl(control_pb2_grpc.ControlServicer):
    """Whoever is first by name leads."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings

    def Status(self, request: pb.StatusRequest, context: grpc.ServicerContext) -> pb.NodeStatus:
        names = sorted((self._settings.node, *(peer.node for peer in self._settings.others)))
        leads = self._settings.node == names[0]
        return pb.NodeStatus(
            node=self._settings.node,
            disk_id="d" + self._settings.node,
            site=self._settings.site,
            role="leader" if leads else "follower",
            epoch=7,
            wall_ms=wall_ms(),
            serving=leads,
        )


def main() -> None:
    settings = load(Path(sys.argv[1]))
    folder = Path(settings.folder)
    if (folder / "refuse").exists():
        sys.exit("log.sqlite: the chain hash of entry 12 does not match")
    server = grpc.server(futures.ThreadPoolExecutor(2), options=[("grpc.so_reuseport", 0)])
    control_pb2_grpc.add_ControlServicer_to_server(StubControl(settings), server)
    server.add_insecure_port(settings.peers)
    server.start()
    print(f"{settings.node} serves", flush=True)
    server.wait_for_termination()


if __name__ == "__main__":
    main()
