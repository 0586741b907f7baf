"""The rebuild lock on a real etcd, and the limits that the data directory sets."""

import asyncio
import secrets

import pytest
import pytest_asyncio
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from coordinator.etcd.client import EtcdClient
from coordinator.keyvalue import Delete, Get
from coordinator.records import Keys, LeaderRecord, RebuildRecord
from coordinator.runtime.settings import dump
from deploy.operations.etcd_auth import _grants
from deploy.topology import find, rules
from node.rebuild import files
from node.rebuild.policy import DiskIdentity
from node.rebuild.rebuilder import Rebuilder
from node.settings import Rebuild
from node.storage import set_aside
from tests.node.rebuild.test_policy import configuration, record, replica
from tests.ports import free_addresses
from tests.waiting import until_async

AT_ONCE = Rebuild(automatic=True, delay_s=0)


class RebuildHarness:
    """The records of a cluster in which a2 and a3 are intact and the other nodes are evicted."""

    def __init__(self, etcd, root):
        self.etcd, self.root, self.cluster = etcd, root, f"c{secrets.token_hex(4)}"
        self.keys = Keys(self.cluster)
        self.events, self.tasks = [], []

    async def set_members(self, members):
        await self.etcd.put(self.keys.configuration, configuration(members).to_json())
        await self.etcd.put(self.keys.leader, LeaderRecord("a2", "d-a2", "a", "", "").to_json())
        for node in members.split():
            await self.etcd.put(self.keys.node(node), record(node).to_json())

    def rebuilder(self, node, rebuild=AT_ONCE, etcd=None):
        (self.root / node / "disk").mkdir(parents=True, exist_ok=True)
        settings = find("renewed-3node").settings(node, self.root / node)
        settings = replace(settings, cluster=self.cluster, rebuild=rebuild)
        return Rebuilder(settings, etcd or self.etcd, lambda *event: self.events.append(event))

    def damage(self, node, **options):
        """Start a rebuild of a node's damaged disk, and return its rebuilder and task."""
        rebuilder = self.rebuilder(node, **options)
        return rebuilder, self.spawn(rebuilder.acquire(DiskIdentity("c1", "old"), "a bad page"))

    def spawn(self, work):
        """Start a task that is cancelled when the test ends."""
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    async def holder(self):
        """Return the node that holds the rebuild lock, or None."""
        pair = (await self.etcd.transact((), (Get(self.keys.rebuild),))).found.get(
            self.keys.rebuild
        )
        return pair and RebuildRecord.from_json(pair.value).holder


@pytest_asyncio.fixture
async def harness(etcd, tmp_path, monkeypatch):
    """Yield a rebuild harness whose cluster has a2 and a3 in sync."""
    monkeypatch.setattr("node.rebuild.rebuilder.POLL_S", 0.01)
    made = RebuildHarness(EtcdClient(etcd.endpoints, 10_000), tmp_path)
    await made.set_members("a2 a3")
    yield made
    for task in made.tasks:
        task.cancel()
    await asyncio.gather(*made.tasks, return_exceptions=True)
    await made.etcd.close()


async def test_concurrently_damaged_nodes_rebuild_one_at_a_time(harness):
    damaged = {node: harness.damage(node) for node in ("b1", "b2", "b3")}
    members = "a2 a3"
    while damaged:
        await until_async(lambda: any(task.done() for _, task in damaged.values()))
        holder = await harness.holder()
        await damaged.pop(holder)[1]
        waits = f"{holder} is being rebuilt"
        await until_async(
            lambda waits=waits: all(waits in each.state for each, _ in damaged.values())
        )
        assert not any(task.done() for _, task in damaged.values())
        members += f" {holder}"
        await harness.set_members(members)


async def test_restarted_node_resumes_a_disk_rebuild_if_it_still_holds_the_lock(harness):
    await harness.damage("a1")[1]
    await harness.damage("a1")[1]
    assert await harness.holder() == "a1"
    assert (harness.root / "a1/disk" / files.DAMAGE_FILE).read_text() == "a bad page\n"


async def test_rebuild_lock_is_released_when_the_restarted_holder_is_in_sync(harness):
    await harness.damage("a1")[1]
    polls = []

    def applied():
        """Count the poll, and report an applied index of 0."""
        polls.append(0)
        return 0

    release = harness.spawn(harness.rebuilder("a1").release_when_caught_up(replica("a1"), applied))
    await until_async(lambda: len(polls) > 1)
    assert await harness.holder() == "a1"
    await harness.set_members("a1 a2 a3")
    await release
    assert await harness.holder() is None
    assert [kind for kind, _ in harness.events] == ["rebuild", "rebuild"]


async def test_abandoned_rebuild_lock_is_taken_over_only_if_its_holder_is_down(
    harness, monkeypatch
):
    """A damaged node takes over a stale disk-rebuild lock only once its holder has left etcd."""
    await harness.damage("a1")[1]
    await harness.etcd.put(harness.keys.node("a1"), record("a1").to_json())
    monkeypatch.setattr("node.rebuild.rebuilder.ABANDONED_S", 0)
    waiting, acquired = harness.damage("b1")
    await until_async(lambda: "a1 is being rebuilt" in waiting.state)
    await harness.etcd.transact((), (Delete(harness.keys.node("a1")),))
    await acquired
    assert await harness.holder() == "b1"


async def test_repeated_damage_stops_rebuilds_until_an_archive_is_removed(harness):
    """A node stops rebuilding itself at its limit of archived disks, until one is removed."""
    folder = harness.root / "a1"
    for _ in range(AT_ONCE.max_archives):
        await harness.damage("a1")[1]
        set_aside(folder)
    waiting, acquired = harness.damage("a1")
    await until_async(lambda: "aside-1, aside-2" in waiting.state)
    assert await harness.holder() is None
    (folder / "aside-1").rename(harness.root / "examined")
    await acquired


async def test_rebuild_waits_for_disk_space(harness, monkeypatch):
    monkeypatch.setattr(files, "free_bytes", lambda folder: 0)
    waiting, _ = harness.damage("a1")
    await until_async(lambda: "0 MiB left" in waiting.state)
    assert await harness.holder() is None


def test_rebuild_needs_no_space_for_the_holes_of_a_database(tmp_path, monkeypatch):
    (tmp_path / "disk").mkdir()
    with (tmp_path / "disk/settlement.db").open("wb") as file:
        file.truncate(10**9)
    monkeypatch.setattr(files, "free_bytes", lambda folder: 10**8)
    assert files.disk_blocker(tmp_path, 1) == ""


async def test_rebuild_waits_if_the_disk_cannot_be_written(harness):
    (harness.root / "a1/disk" / files.DAMAGE_FILE).mkdir(parents=True)
    waiting, _ = harness.damage("a1")
    await until_async(lambda: "cannot be used" in waiting.state)
    assert await harness.holder() is None


async def test_rebuild_waits_while_etcd_is_unavailable(harness):
    unreachable = EtcdClient(free_addresses(1), 50)
    waiting, acquired = harness.damage("a1", etcd=unreachable)
    await until_async(lambda: "etcd is unavailable" in waiting.state)
    acquired.cancel()
    await unreachable.close()


@pytest.mark.parametrize(
    ("rebuild", "state"),
    [(Rebuild(delay_s=0), "kessai new-disk a1"), (Rebuild(True, delay_s=3600), "starts in")],
)
async def test_rebuild_does_not_start_while_disabled_or_within_its_delay(harness, rebuild, state):
    waiting, acquired = harness.damage("a1", rebuild=rebuild)
    await harness.damage("b1")[1]
    assert state in waiting.state
    assert not acquired.done()


def test_list_of_automatic_rebuild_archives_omits_manually_archived_disks(tmp_path):
    (tmp_path / "disk").mkdir()
    set_aside(tmp_path)
    assert files.archives(tmp_path) == []


@given(st.binary(max_size=40))
def test_corrupt_disk_identity_file_reads_as_an_empty_identity(tmp_path_factory, content):
    folder = tmp_path_factory.getbasetemp() / "identity"
    (folder / "disk").mkdir(parents=True, exist_ok=True)
    files.save_identity(folder, DiskIdentity("c1", "d1"))
    assert files.read_identity(folder) == DiskIdentity("c1", "d1")
    (folder / "disk" / files.IDENTITY_FILE).write_bytes(content)
    assert files.read_identity(folder) == DiskIdentity()


def test_rebuild_lock_key_is_writable_under_a_nodes_etcd_permissions():
    """The etcd key that serialises disk rebuilds lies under the prefix that nodes may write to."""
    keys = Keys("c")
    assert keys.rebuild.startswith(keys.nodes)
    assert any((keys.nodes, True) in grants for grants in _grants(keys).values())


@pytest.mark.parametrize(("rebuild", "written"), [(Rebuild(delay_s=1), False), (AT_ONCE, True)])
def test_node_settings_contain_the_rebuild_key_only_when_it_is_enabled(tmp_path, rebuild, written):
    """A node's settings file has a `rebuild` section only if automatic disk rebuild is enabled.

    Nodes of earlier releases reject unknown keys.
    """
    topology = replace(find("one-site-3node"), rebuild=rebuild)
    assert (b'"rebuild"' in dump(topology.settings("a1", tmp_path))) == written
    assert b'"rebuild"' not in dump(find("one-site-3node"))


def test_automatic_rebuild_is_rejected_with_postgres():
    assert "rebuild" in next(rules.broken(replace(find("postgres-3node"), rebuild=AT_ONCE)))
