"""Real programs through an upgrade, with a full disk, without etcd, and with a wrong clock."""

import itertools
import subprocess
import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import grpc
import pytest
from msgspec.structs import replace

from coordinator.records import Keys
from coordinator.tls.connections import Credentials
from coordinator.tls.names import Role
from deploy.clusters.cluster_status import with_etcd
from deploy.clusters.etcd_health import healthy
from deploy.clusters.interface import Ability
from deploy.clusters.node_client import Control
from deploy.local.processes import ProcessCluster, node_command
from deploy.local.tools import faketime
from deploy.operations.audit import audit
from deploy.tls import certificates
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.ledger.commands import LOG_FORMATS, decode_batch, newest_format
from node.storage import Store
from node.storage.faults import DiskFault
from tests.deploy import small
from tests.deploy.small import leading, topology, two_sites
from tests.node.api.fake_server import sale
from tests.waiting import until

pytestmark = pytest.mark.soak

FAULTS = {Ability.DISK_FAULTS}


@pytest.mark.parametrize("log", ["/dev/stderr", "/dev/full"])
def test_standby_with_a_full_disk_rejoins_when_space_is_freed(tmp_path: Path, log: str) -> None:
    """A standby node that ran out of disk catches up without a restart once space is freed.

    This also holds if the disk of the process log is full too.
    """

    def command(settings: Path) -> Sequence[str]:
        return ["sh", "-c", f'exec "$@" 2>>{log}', "sh", *node_command(settings)]

    made_of = two_sites("full")
    with ProcessCluster(made_of, tmp_path, owned=True, command=command, needs=FAULTS) as cluster:
        cluster.start()
        pid = cluster.pid("b2")
        cluster.set_disk("b2", DiskFault(full=True))
        hand_over(cluster)  # the new leader's first entry is a write for everybody
        leading(cluster, lambda leader: len(leader.standby_in_sync) == 1)
        if log != "/dev/full":
            leading(
                cluster, lambda leader: "waiting for disk space" in cluster.log("b2").read_text()
            )
        hand_over(cluster)  # settling goes on without it
        cluster.set_disk("b2", None)
        leading(cluster, lambda leader: len(leader.standby_in_sync) == 2)
        assert cluster.pid("b2") == pid, "nobody had to start it again"
        found = audit(cluster.topology.control_endpoints)
        assert found.ok, found
        assert len(found.replicas) == 4


def hand_over(cluster: ProcessCluster) -> None:
    """Another leader, and with it another entry."""
    before = leading(cluster)
    with Control(cluster.topology.control_endpoints[before.node]) as control:
        assert control.handover().started
    leading(cluster, lambda leader: leader.epoch > before.epoch)


# --- an upgrade to a release with another log format, and back where there is no way --------------

OLD = newest_format()
NEW = OLD + 1
NEWER = """
import sys
from node.__main__ import main
from node.ledger.commands import LOG_FORMATS, newest_format
LOG_FORMATS[newest_format() + 1] = "what a later release brings"
sys.exit(main())
"""


def pay(cluster: ProcessCluster, stan: int) -> None:
    address = cluster.topology.terminal_endpoints[leading(cluster).node]
    with grpc.insecure_channel(address) as channel:
        reply = SettlementStub(channel).Settle(sale(stan=stan), timeout=20, wait_for_ready=True)
    assert reply.response_code == "00"


def finish(cluster: ProcessCluster) -> tuple[int, str]:
    with Control(cluster.topology.control_endpoints[leading(cluster).node]) as control:
        reply = control.finish_upgrade()
    return reply.log_format, reply.refused


def test_E6_new_log_format_is_written_once_every_node_can_read_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An upgrade switches to the new log format only when all nodes are up and can read it."""
    newer: set[str] = set()

    def command(settings: Path) -> Sequence[str]:
        if settings.stem in newer:
            return [sys.executable, "-c", NEWER, str(settings)]
        return node_command(settings)

    with ProcessCluster(topology("upgrade"), tmp_path, owned=True, command=command) as cluster:
        cluster.start()
        for name in ("a2", "a3"):
            cluster.stop([name])
            newer.add(name)
            cluster.start([name])
        pay(cluster, 1)
        log_format, refused = finish(cluster)
        assert (log_format, refused) == (
            OLD,
            f"a1 reads log entries up to format {OLD} only: upgrade it",
        )
        cluster.stop(["a1"])
        assert "a1 is down, so its supported log format is unknown: start it" in finish(cluster)[1]
        newer.add("a1")
        cluster.start(["a1"])
        pay(cluster, 2)
        assert finish(cluster) == (NEW, "")
        pay(cluster, 3)

        cluster.stop(["a1"])
        newer.remove("a1")
        cluster.start(["a1"], wait_s=0)
        until(lambda: cluster.pid("a1") is None)
        said = cluster.read_log("a1").decode()
        assert f"a1 reads log entries up to format {OLD}, its cluster writes format {NEW}" in said
        pay(cluster, 4)

    monkeypatch.setitem(LOG_FORMATS, NEW, "")
    store, recovered = Store.open(tmp_path / "data" / "a2", node="a2")
    store.close()
    batches = [decode_batch(entry.payload) for entry in recovered.entries if entry.payload]
    assert [batch.log_format for batch in batches] == [OLD, OLD, NEW, NEW]


# --- minutes without etcd -------------------------------------------------------------------------

AWAY_S = 300.0
OUT = grpc.StatusCode.UNAUTHENTICATED


def test_payments_continue_and_revocations_hold_during_an_etcd_outage(tmp_path: Path) -> None:
    """While etcd is down, payments are approved and revoked terminals are still refused."""
    made_of = replace(small.topology("away"), tls="")
    kept = tmp_path / "certificates"
    etcd = [member.name for member in made_of.etcd]
    with ProcessCluster(made_of, tmp_path, owned=True) as cluster:
        cluster.start()

        def settle(terminal: str, node: str, stan: int) -> object:
            """What becomes of a sale of M42's `terminal`."""
            own = Credentials(certificates.folder_of(kept, Role.TERMINAL, f"M42/{terminal}"))
            address = made_of.terminal_endpoints[node]
            with grpc.secure_channel(address, own.channel()) as channel:
                try:
                    request = sale(merchant_id="M42", terminal_id=terminal, stan=stan)
                    return SettlementStub(channel).Settle(request, timeout=60).outcome
                except grpc.RpcError as refused:
                    return refused.code()

        for terminal in ("T7", "T8"):
            certificates.issue(kept, "away", Role.TERMINAL, f"M42/{terminal}")
            assert settle(terminal, leading(cluster).node, 1) == pb.OUTCOME_APPROVED

        def revoke(terminal: str) -> None:
            key, now = f"{Keys('away').revoked}terminal/M42/{terminal}", datetime.now(UTC)
            with_etcd(cluster.topology, lambda etcd: etcd.put(key, now.isoformat().encode()))
            until(lambda: settle(terminal, leading(cluster).node, 1) is OUT)

        revoke("T7")
        cluster.stop(etcd)
        began = time.monotonic()
        certificates.create(kept, cluster.topology)
        leader = leading(cluster).node
        follower = next(name for name in made_of.terminal_endpoints if name != leader)
        cluster.stop([follower])
        cluster.start([follower])
        assert settle("T7", follower, 1) is OUT
        for stan in itertools.count(2):
            assert settle("T8", leading(cluster).node, stan) == pb.OUTCOME_APPROVED
            assert settle("T7", leading(cluster).node, stan) is OUT
            if time.monotonic() - began > AWAY_S:
                break
            time.sleep(1.0)
        cluster.start(etcd)
        trust = cluster.topology.credentials()
        until(lambda: all(healthy(each, trust) for each in made_of.etcd_endpoints))
        revoke("T8")


# --- a wall clock that is wrong -------------------------------------------------------------------

TELLS = """
import sys, time
for line in sys.stdin:
    print(time.time(), time.monotonic(), flush=True)
"""


def test_faketime_shifts_the_wall_clock_but_not_the_monotonic_clock(tmp_path: Path) -> None:
    clock = tmp_path / "clock"
    clock.write_bytes(faketime.moved_by(0))
    command = [*faketime.under(faketime.find(report=print), clock), sys.executable, "-c", TELLS]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as program:
        assert program.stdin is not None
        assert program.stdout is not None
        for moved_s in (0, 3600, 0, -3600, 0):
            clock.write_bytes(faketime.moved_by(moved_s))
            wall = float("inf")
            while abs(wall - time.time() - moved_s) > 60:  # the file is looked at once in a while
                time.sleep(0.1)
                program.stdin.write("now\n")
                program.stdin.flush()
                wall, monotonic = map(float, program.stdout.readline().split())
            assert abs(monotonic - time.monotonic()) < 60
