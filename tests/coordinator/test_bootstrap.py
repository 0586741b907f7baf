"""Bootstrap (E1) creates the initial configuration once all nodes are registered and empty."""

import asyncio

import pytest

from coordinator.bootstrap import (
    BootstrapPlan,
    InitialiseError,
    LedgerLost,
    initialise,
    read_configuration,
)
from coordinator.cluster_id import UNKNOWN, ClusterIdFile
from coordinator.configuration import Configuration, ReplicaId, plan_switchover
from coordinator.records import NodeRecord
from tests.coordinator.conftest import SITE, SessionHarness

PLAN = BootstrapPlan({SITE: ["a", "b"]}, SITE, 2, "id-1")


async def publish(
    world: SessionHarness, node: str, last_index: int = 0, site: str = SITE, log_format: int = 1
) -> None:
    """Register a node in etcd, as its session would."""
    record = NodeRecord(node, f"disk-{node}", site, "h:1", "h:2", last_index, "ok", log_format)
    await world.etcd_client.put(world.keys.node(node), record.to_json())


async def made(world: SessionHarness, plan: BootstrapPlan = PLAN) -> Configuration:
    """Run the bootstrap without waiting for missing nodes."""
    return await initialise(world.etcd_client, world.cluster, plan, 0)


async def test_E6_new_cluster_uses_the_newest_log_format_that_all_nodes_support(
    world: SessionHarness,
) -> None:
    """A new cluster starts with the newest log format that every one of its nodes can read.

    E1: its in-sync sets contain every node of each site.
    """
    await publish_both(world, b1_reads=2)
    done = await made(world, TWO)
    assert await read_configuration(world.etcd_client, world.cluster) == done
    sets = {
        site: frozenset(ReplicaId(node, f"disk-{node}") for node in nodes)
        for site, nodes in TWO.sites.items()
    }
    assert done == Configuration("id-1", "east", sets, 2, log_format=2)
    assert plan_switchover(done, "west").active_site == "west"


async def test_E1_bootstrap_waits_for_all_nodes_to_register(world: SessionHarness) -> None:
    await publish(world, "a")
    making = asyncio.ensure_future(initialise(world.etcd_client, world.cluster, PLAN, 10_000))
    await asyncio.sleep(0.3)
    assert await read_configuration(world.etcd_client, world.cluster) is None
    await publish(world, "b")
    assert (await making).cluster_id == "id-1"


async def test_E1_bootstrap_refuses_and_names_nodes_with_log_entries(world: SessionHarness) -> None:
    """A new cluster is not initialised over a node that already has data."""
    await publish(world, "a")
    await publish(world, "b", last_index=12)
    with pytest.raises(InitialiseError, match=r"b \(last index 12\)"):
        await made(world)
    assert await read_configuration(world.etcd_client, world.cluster) is None


async def test_E1_concurrent_bootstraps_create_one_configuration(world: SessionHarness) -> None:
    """Four simultaneous cluster initialisations all return the same cluster configuration.

    A later bootstrap returns it unchanged.
    """
    await publish(world, "a")
    await publish(world, "b")
    plans = [BootstrapPlan(PLAN.sites, SITE, 2, f"id-{number}") for number in range(4)]
    first, *others = await asyncio.gather(*(made(world, plan) for plan in plans))
    assert others == [first] * 3
    await publish(world, "a", last_index=99)
    assert await made(world) == first


# --- Two sites --------------------------------------------------------------------------------

TWO = BootstrapPlan({"east": ["a1", "a2", "a3"], "west": ["b1", "b2", "b3"]}, "east", 2, "id-1")


async def publish_both(
    world: SessionHarness, *, b1_reads: int = 3, astray: str = "", says: str = ""
) -> None:
    """Register the nodes of both sites; node `astray` reports the site `says`."""
    for site, nodes in TWO.sites.items():
        for node in nodes:
            log_format = b1_reads if node == "b1" else 3
            await publish(world, node, site=says if node == astray else site, log_format=log_format)


async def test_E1_bootstrap_refuses_and_names_a_node_in_the_wrong_site(
    world: SessionHarness,
) -> None:
    await publish_both(world, astray="b1", says="east")
    with pytest.raises(InitialiseError, match="b1 reports site 'east', not 'west'"):
        await made(world, TWO)
    assert await read_configuration(world.etcd_client, world.cluster) is None
    await publish_both(world)  # started again where it belongs
    assert await made(world, TWO)


async def test_E1_bootstrap_waits_for_an_async_standby_but_leaves_its_in_sync_set_empty(
    world: SessionHarness,
) -> None:
    """An asynchronous standby must register before initialisation, but joins no quorum."""
    legacy = BootstrapPlan(TWO.sites, "east", 1, "id-1", in_batches=frozenset({"west"}))
    await publish(world, "a1", site="east")
    with pytest.raises(InitialiseError, match=r"not registered .*: a2, a3, b1, b2, b3;"):
        await made(world, legacy)
    await publish_both(world)
    done = await made(world, legacy)
    assert {replica.node for replica in done.in_sync["east"]} == {"a1", "a2", "a3"}
    assert done.in_sync["west"] == frozenset()


@pytest.mark.parametrize(
    ("cluster_id", "last_index"), [("restored", 70), ("another", 70), ("restored", 71)]
)
async def test_E1_bootstrap_accepts_restored_disks_only_if_identical_and_unused(
    world: SessionHarness, cluster_id: str, last_index: int
) -> None:
    """A cluster can be initialised from a backup only if all nodes hold the same fresh restore."""
    for node, origin, last in (("a", "restored", 70), ("b", cluster_id, last_index)):
        record = NodeRecord(node, node, SITE, "h:1", "h:2", last, "ok", restored=(origin, 70))
        await world.etcd_client.put(world.keys.node(node), record.to_json())
    if (cluster_id, last_index) == ("restored", 70):
        assert (await made(world)).cluster_id == "restored"
    else:
        with pytest.raises(InitialiseError, match="one restore must cover all nodes"):
            await made(world)


async def test_E1_bootstrap_refuses_empty_nodes_if_a_ledger_existed_before(
    world: SessionHarness,
) -> None:
    """If all data of an existing cluster is lost, initialisation does not start an empty ledger."""
    for node in ("a", "b"):
        await publish(world, node)
    with pytest.raises(LedgerLost, match="id-0"):
        await initialise(world.etcd_client, world.cluster, PLAN, 0, former_id="id-0")
    assert await read_configuration(world.etcd_client, world.cluster) is None


async def test_E1_bootstrap_accepts_restored_nodes_if_a_ledger_existed_before(
    world: SessionHarness,
) -> None:
    """After total data loss, a cluster can be initialised again from nodes restored from backup."""
    for node in ("a", "b"):
        record = NodeRecord(node, f"disk-{node}", SITE, "h:1", "h:2", 7, "ok", restored=("id-2", 7))
        await world.etcd_client.put(world.keys.node(node), record.to_json())
    done = await initialise(world.etcd_client, world.cluster, PLAN, 0, former_id="id-0")
    assert done.cluster_id == "id-2"


@pytest.mark.parametrize("content", [b"", b"\n", b"\xff", b"\0\0"])
def test_damaged_cluster_id_file_reads_as_unknown_rather_than_absent(tmp_path, content) -> None:
    """A corrupt cluster id file still shows that a ledger existed, so no empty one replaces it."""
    file = ClusterIdFile(tmp_path / "identity" / "cluster-id")
    assert file.read() == ""
    file.write("id-1")
    assert (file.read(), list(file.path.parent.iterdir())) == ("id-1", [file.path])
    file.path.write_bytes(content)
    assert file.read() == UNKNOWN


async def test_invalid_configuration_is_reported_with_its_cause(world):
    await world.etcd_client.put(world.keys.configuration, b"{}")
    with pytest.raises(InitialiseError, match="missing required field"):
        await read_configuration(world.etcd_client, world.cluster)
