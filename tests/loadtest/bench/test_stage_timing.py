"""The targets of `kessai bench --stage-timing`."""

from contextlib import nullcontext

from coordinator.tls.connections import dial
from kessai_client.stages import parse_stages
from kessai_wire.settlement_pb2_grpc import SettlementStub
from loadtest.bench.rounds import Server, Target
from loadtest.bench.stage_timing import timing_targets
from tests.deploy.small import topology
from tests.node.api.fake_server import sale
from tests.node.api.test_timing import timed_host


async def test_stage_timing_benchmark_reports_stages_only_when_enabled_and_requested():
    """The benchmark shows a latency breakdown only if both server and client turn it on."""
    host, enabled, reported = timed_host(), [], []

    def target_of(name, variant):
        enabled.append(variant.limits.stage_timing)
        return Target(name, lambda: nullcontext(lambda: Server(host.endpoint, {})))

    async with host.serving(), dial(host.endpoint) as channel:
        for target in timing_targets("3 replicas", topology(), target_of):
            with target.start() as ready:
                adapt = ready().adapt or (lambda same: same)
            call = SettlementStub(adapt(channel)).Settle(sale(), timeout=30)
            await call
            reported.append(parse_stages(await call.trailing_metadata()) is not None)
    assert enabled == [False, True, True]
    assert reported == [False, False, True]
