"""The catalogue's drills pass unchanged in the simulator."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from coordinator.monitor import failover_policy
from deploy.clusters import ClusterError
from deploy.clusters.interface import NotAble
from deploy.topology import find as topology
from loadtest.drills.definition.drill import Overrides, find
from loadtest.evidence.events import sentence
from loadtest.evidence.ruling import Ruling
from node.storage.faults import DiskFault
from tests.loadtest.verification.simulator.cluster import SimulatedCluster
from tests.loadtest.verification.simulator.drill import play_drill


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "name",
    [
        "leader-crash",
        pytest.param("leader-pause", marks=pytest.mark.soak),
        pytest.param("leader-slow-disk", marks=pytest.mark.soak),
        pytest.param("handover", marks=pytest.mark.soak),
        pytest.param("disk-lost", marks=pytest.mark.soak),
        pytest.param("site-switch", marks=pytest.mark.soak),
        pytest.param("site-loss", marks=pytest.mark.soak),
        pytest.param("site-pause", marks=pytest.mark.soak),
        pytest.param("site-slow-disks", marks=pytest.mark.soak),
        pytest.param("intersite-cut", marks=pytest.mark.soak),
        pytest.param("switch-down", marks=pytest.mark.soak),
        pytest.param("etcd-away", marks=pytest.mark.soak),
    ],
)
def test_catalogue_drill_passes_in_the_simulator(name: str, tmp_path: Path) -> None:
    """Each built-in failure drill passes when it runs in the simulator."""
    verdict, log = play_drill(find(name), seed=1, keep=tmp_path)
    assert verdict.ruling is Ruling.PASS, "\n".join(map(sentence, log.events))


@pytest.mark.soak
def test_site_pause_fails_if_coordinators_ignore_the_standbys_heartbeats(tmp_path, monkeypatch):
    monkeypatch.setattr(failover_policy, "site_silence_ms", lambda *_: 0)
    verdict, _ = play_drill(find("site-pause"), seed=1, keep=tmp_path)
    assert verdict.ruling is Ruling.FAIL
    assert [row.label for row in verdict.rows if row.good is False] == ["downtime (RTO)"]


@pytest.mark.soak
def test_built_in_drill_passes_with_relaxed_timings(tmp_path):
    relaxed = Overrides(timings={"suspicion_ms": 1500, "eviction_ms": 3000})
    drill = replace(find("leader-pause"), overrides=relaxed)
    verdict, _ = play_drill(drill, seed=1, keep=tmp_path)
    assert verdict.figures.longest_gap_ms > drill.thresholds.built_in_gap_ms
    assert verdict.ruling is Ruling.PASS


def test_simulated_cluster_rejects_invalid_and_unsupported_operations() -> None:
    """A simulated cluster refuses unknown nodes, live disk swaps and features that it lacks."""
    with SimulatedCluster(topology("renewed-3node"), 1, terminals=1, rate=1.0) as cluster:
        cluster.start()
        with pytest.raises(ClusterError, match="a9"):
            cluster.kill(["a9"])
        with pytest.raises(ClusterError, match="running"):
            cluster.replace_disk("a1")
        with pytest.raises(NotAble):
            cluster.set_disk("a1", DiskFault(io_error=True))
    with pytest.raises(NotAble):
        SimulatedCluster(topology("legacy-2node"), 1, terminals=1, rate=1.0)
