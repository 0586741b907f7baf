"""Clusters stored by earlier releases open with every answer intact."""

import json
import os
import tarfile
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner
from google.protobuf import json_format
from msgspec.structs import replace

from coordinator.tls.names import Role
from deploy.cli import options
from deploy.cli.cluster import up
from deploy.clusters import ClusterError
from deploy.local import migrations
from deploy.local.folder import Folder
from deploy.local.migrations import EtcdPeerMigration, move_legacy_folder, registered_scheme
from deploy.local.program import Program
from deploy.operations.audit import audit
from deploy.topology import PLAIN, find, load
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.storage import AuditJob, hard_state
from tests.deploy.small import leading, stub_cluster
from tests.node.storage.parts import WAIT_S, opened

RELEASES = Path(__file__).parents[2] / "compatibility" / "releases"
FIRST, SECOND = "2f9998f", "a6be0eb"


def unpack(release, folder, *, whole=False):
    """The archive's checks. Unless `whole`, it stops within the first of etcd's 64 MB logs."""
    limit = -1 if whole else 2**20
    with tarfile.open(RELEASES / release / "data.tar.xz", "r|xz") as archive:
        for member in archive:
            if member.isfile():
                (folder / member.name).parent.mkdir(parents=True, exist_ok=True)
                (folder / member.name).write_bytes(archive.extractfile(member).read(limit))
            if member.name.endswith(".wal") and not whole:
                break
    return json.loads((folder / "answers.json").read_text())["checks"]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("release", [FIRST, SECOND])
def test_node_database_written_by_an_earlier_release_opens_with_its_records(tmp_path, release):
    checks = unpack(release, tmp_path)
    stored = [each["reply"] for each in checks if each["reply"].get("found")]
    assert len(stored) >= 41
    reports = set()
    for node, migrations_run in (("a1", 1), ("a2", 1), ("a3", 1), ("a1", 0)):
        store, _, recovered = opened(tmp_path / "data" / node)
        assert len(recovered.notes) == migrations_run
        assert all("added page checksums" in note for note in recovered.notes)
        for expected in stored:
            record = store.inquire(expected["reply"]["idempotency_key"])
            assert record.receipt.rrn == expected["reply"]["rrn"]
            assert record.captured_minor == int(expected.get("captured_minor", 0))
            assert record.refunded_minor == int(expected.get("refunded_minor", 0))
        report = store.audit(0).result(WAIT_S)
        assert report.problem == ""
        assert store.audit(0, AuditJob(incremental=True)).result(WAIT_S).problem == ""
        reports.add(report.ledger_digest)
        store.close()
    assert len(reports) == 1
    high_water = (tmp_path / "data/a1/disk/high-water").read_bytes()
    assert high_water[11] == high_water[hard_state.SLOT_BYTES + 11] == hard_state.FORMAT_VERSION


@pytest.mark.parametrize(("release", "scheme"), [(FIRST, "http"), (SECOND, "https")])
def test_the_peer_scheme_is_read_from_stopped_etcd_data(tmp_path, release, scheme):
    """Whether an etcd member used HTTP or HTTPS for its peers is read from its data files."""
    unpack(release, tmp_path)
    member = load(tmp_path / "topology.toml").etcd[0]
    assert registered_scheme(tmp_path / "data/e1", member) == scheme
    assert registered_scheme(tmp_path / "data/missing", member) is None


def test_a_failed_or_killed_etcd_migration_is_rolled_back(tmp_path):
    unpack(SECOND, tmp_path)
    database = tmp_path / "data/e1/member/snap/db"
    before, names = database.read_bytes(), set(os.listdir(tmp_path / "data"))
    backup = tmp_path / "data" / migrations.BACKUP
    backup.mkdir()
    (tmp_path / "data/e1").rename(backup / "e1")
    database.parent.mkdir(parents=True)
    database.write_bytes(b"half migrated")
    topology = replace(load(tmp_path / "topology.toml"), tls=PLAIN)
    with pytest.raises(ClusterError, match=r"e1 did not become healthy.*rolled back"):
        EtcdPeerMigration(Path("/bin/false"), topology, Folder(tmp_path)).run(print)
    assert database.read_bytes() == before
    assert set(os.listdir(tmp_path / "data")) == names


def test_old_cluster_folder_is_moved_only_if_stopped_and_the_new_one_has_no_data(tmp_path):
    """Cluster data at an old release's path is moved, unless in use or the new path has data."""
    legacy, root, said = tmp_path / "tokyo", tmp_path / "clusters/tokyo", []
    (legacy / "data/a1").mkdir(parents=True)
    program = Program("a1", legacy)
    program.start(["sleep", "600"], tmp_path, os.environ)
    try:
        with pytest.raises(ClusterError, match=f"full stop.*kill {program.pid()}"):
            move_legacy_folder(root, said.append)
    finally:
        program.kill()
    move_legacy_folder(root, said.append)
    assert not legacy.exists()
    (legacy / "data/a2").mkdir(parents=True)
    move_legacy_folder(root, said.append)
    assert os.listdir(root / "data") == ["a1"]
    assert [line.split()[0] for line in said] == ["moved", "warning:"]


def send(stub, check):
    method = pb.DESCRIPTOR.services_by_name["Settlement"].methods_by_name[check["rpc"]]
    request = json_format.ParseDict(check["request"], getattr(pb, method.input_type.name)())
    try:
        reply = getattr(stub, check["rpc"])(request, timeout=60, wait_for_ready=True)
    except grpc.RpcError as refusal:
        return {"status": refusal.code().name}
    return json_format.MessageToDict(reply, preserving_proto_field_name=True)


def only(found, expected):
    """`found` without the fields that `expected` does not mention."""
    if isinstance(found, dict) and isinstance(expected, dict):
        return {key: only(found.get(key), value) for key, value in expected.items()}
    return found


@pytest.mark.soak
@pytest.mark.parametrize(("release", "at"), [(FIRST, "one-site"), (SECOND, "clusters/one-site")])
def test_cluster_stored_by_a_release_starts_and_replays_every_response(
    tmp_path, monkeypatch, release, at
):
    """On an old release's data, the cluster starts and answers recorded requests as it did then."""
    monkeypatch.setattr(options, "CLUSTERS", tmp_path / "clusters")
    checks = unpack(release, tmp_path / at, whole=True)
    file = tmp_path / at / "topology.toml"
    cluster = options.cluster_of(load(file))
    topology = cluster.topology
    try:
        result = CliRunner().invoke(up, ["--topology", str(file)], catch_exceptions=False)
        assert result.exit_code == 0, result.output
        assert ("migrating etcd" in result.output) == (release == FIRST)
        cluster.stop()
        cluster.start()
        tls = topology.credentials(Role.GATEWAY).channel()
        for check in checks:
            answer = {"status": "UNAVAILABLE"}
            while answer == {"status": "UNAVAILABLE"}:  # a failover on a busy machine
                address = topology.terminal_endpoints[leading(cluster).node]
                with grpc.secure_channel(address, tls) as channel:
                    answer = send(SettlementStub(channel), check)
            assert only(answer, check["reply"]) == check["reply"], (check["what"], answer)
        for full in (True, False):
            found = audit(topology.control_endpoints, full=full)
            assert found.ok, found
    finally:
        cluster.stop()


@pytest.mark.soak
def test_etcd_peer_urls_are_migrated_when_tls_is_turned_on_and_off_again(tmp_path, monkeypatch):
    command = migrations.etcd.command
    monkeypatch.setattr(
        migrations.etcd, "command", lambda *a, **k: [*command(*a, **k), "--snapshot-count=1"]
    )
    with stub_cluster(tmp_path) as plain:
        plain.start()
        plain.stop()
        folder, said = Folder(tmp_path), []
        secured = replace(plain.topology, tls=str(tmp_path / "certificates"))
        folder.prepare(secured, in_use=False)
        for topology in (secured, secured, plain.topology):
            EtcdPeerMigration(plain._etcd_binary, topology, folder).run(said.append)
        assert [line.split()[-1] for line in said] == ["https", "http"]
        plain.start()
        assert plain.etcd_leader()
    for purged in folder.data("e1").glob("member/wal/*.wal"):
        purged.unlink()
    assert registered_scheme(folder.data("e1"), secured.etcd[0]) == "http"


@pytest.mark.soak
def test_etcd_migration_that_stalls_halfway_is_repeated_from_its_backup(tmp_path, monkeypatch):
    update, stalls = EtcdPeerMigration._update_urls, [migrations.ProgramFailed("stalled")]

    def stall_once(migration, member):
        is_done = update(migration, member)
        if stalls:
            raise stalls.pop()
        return is_done

    monkeypatch.setattr(EtcdPeerMigration, "_update_urls", stall_once)
    with stub_cluster(tmp_path) as plain:
        plain.start()
        plain.stop()
        folder = Folder(tmp_path)
        secured = replace(plain.topology, tls=str(tmp_path / "certificates"))
        folder.prepare(secured, in_use=False)
        EtcdPeerMigration(plain._etcd_binary, secured, folder).run(print)
    assert not stalls
    assert {registered_scheme(folder.data(each.name), each) for each in secured.etcd} == {"https"}


def test_running_cluster_keeps_the_in_flight_batch_limit_of_an_earlier_release(tmp_path):
    """A changed default for concurrent replication batches applies only after the cluster stops."""
    folder, topology = Folder(tmp_path), find("one-site-3node")

    def with_window(size):
        return replace(topology, limits=replace(topology.limits, batches_under_way=size))

    def window_of_a1():
        return json.loads(folder.settings("a1").read_text())["limits"]["batches_under_way"]

    folder.prepare(with_window(4), in_use=False)
    folder.prepare(topology, in_use=True)
    assert window_of_a1() == 4
    assert folder.has_topology(topology)
    assert not folder.has_topology(with_window(6))
    folder.prepare(topology, in_use=False)
    assert window_of_a1() == 8
    assert not folder.has_topology(with_window(4))


def test_up_accepts_a_running_cluster_that_an_earlier_release_started(tmp_path):
    folder, topology = Folder(tmp_path), find("one-site-3node")
    folder.prepare(topology, in_use=False)
    path = tmp_path / "topology.json"
    stored = json.loads(path.read_text())
    assert "queue_delay_ms" not in stored["limits"], "earlier releases reject this key"
    path.write_text(json.dumps(stored))
    folder.prepare(topology, in_use=True)
    assert json.loads(path.read_text()) == stored, "a rollback must still be able to read it"
    with pytest.raises(ClusterError, match="another topology"):
        folder.prepare(replace(topology, copies_min=1), in_use=True)
