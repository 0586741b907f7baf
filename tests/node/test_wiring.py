"""Building a node's parts from its settings, and the handover at shutdown."""

import asyncio
import inspect
from pathlib import Path

import pytest

from coordinator.configuration import Configuration, ReplicaId
from coordinator.election.messages import ChangeConfiguration, ElectionRequest, GuardPassed
from deploy import topology
from node.embedded import wiring
from node.embedded.status import replication_mode
from node.embedded.wiring import hand_over, make_replica
from node.ledger.commands import newest_format
from node.replication import Replica
from node.replication.interface import UpgradeRequested
from node.replication.log import BEGINNING
from node.storage import Recovered
from node.storage.schema import Meta
from tests.node.driver.alone import leading

LEGACY = topology.load(topology.FOLDER / "legacy-2node.toml")
EMPTY = frozenset[ReplicaId]()
ONE_REPLICA = frozenset({ReplicaId("a1", "d")})


def build_replica(name: str) -> Replica:
    """Build the replica of a node of the legacy topology, on an empty disk."""
    empty = Recovered(Meta("d"), BEGINNING, ())
    settings = LEGACY.settings(name, Path("nowhere"))
    return make_replica(settings, empty, 0.0, incarnation="one", random=lambda: 0.5, build=Replica)


@pytest.mark.parametrize(
    "part",
    [
        wiring.AcquirerFront,
        wiring.Batcher,
        wiring.ClusterOperations,
        wiring.Driver,
        wiring.Environment,
        wiring.HealthMonitor,
        wiring.ReplicatedLedger,
        wiring.Session,
        wiring.Telemetry,
        wiring.build_admission,
    ],
)
def test_wired_part_has_no_optional_argument(part) -> None:
    """A default would hide a connection that the wiring omits."""
    parameters = inspect.signature(part).parameters.values()
    assert [each.name for each in parameters if each.default is not each.empty] == []


def test_active_site_leader_replicates_to_the_standby_in_batches_and_locally_at_once() -> None:
    """With an asynchronous standby site, only that site gets its entries periodically."""
    identity = build_replica("a1").state.identity
    assert (identity.batch_every_ms("b1"), identity.batch_every_ms("a2")) == (5000, 0)


def test_standby_site_leader_replicates_to_every_peer_without_batching() -> None:
    """Once an asynchronous standby site becomes active, it replicates to all peers at once."""
    identity = build_replica("b1").state.identity
    assert (identity.batch_every_ms("a1"), identity.batch_every_ms("a2")) == (0, 0)


@pytest.mark.parametrize("name", ["a1", "b1"])
def test_both_sites_report_the_same_replication_mode(name: str) -> None:
    """Nodes of both sites agree on whether replication is asynchronous, degraded or in sync.

    A standby that is asynchronous by design must not be reported as degraded.
    """
    batches = build_replica(name).state.identity.batches
    by_design = Configuration("c", "a", {"a": ONE_REPLICA, "b": EMPTY}, 1)
    assert replication_mode(by_design, batches) == "batches"
    promoted = Configuration("c", "b", {"b": ONE_REPLICA, "a": EMPTY}, 1)
    assert replication_mode(promoted, batches) == "degraded"
    back = Configuration("c", "a", {"a": ONE_REPLICA, "b": frozenset({ReplicaId("b1", "d")})}, 1)
    assert replication_mode(back, batches) == "in sync"


@pytest.mark.soak(ci=True)
async def test_stopping_leader_hands_over_after_the_membership_change_in_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that shuts down finishes its membership change, then transfers leadership."""
    told: list[str] = []
    asked: list[ElectionRequest] = []
    async with leading(
        tmp_path, on_event=lambda event: told.append(event.detail), peers=("a2", "a3")
    ) as engine:
        monkeypatch.setattr(engine.driver.session, "submit", asked.append)
        engine.driver.process(UpgradeRequested(newest_format(), 2))
        stopping = asyncio.create_task(hand_over(engine.driver))
        await asyncio.sleep(0)
        assert "refused: a membership change is in progress" in told[-1]
        (change,) = asked
        assert isinstance(change, ChangeConfiguration)
        engine.driver.process(GuardPassed(change.change, change.revision + 1))
        await stopping
    assert any("transferring leadership to" in words for words in told)
