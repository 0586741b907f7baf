"""The disk and clock faults of a local cluster, without its servers."""

import random
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from deploy.clusters import ClusterError
from deploy.clusters.interface import Ability, Corruption
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.local.program import Program
from deploy.local.tools import faketime
from node.storage.database import DATABASE
from node.storage.faults import DiskFault, hit_marker
from node.storage.recovery import DISK
from tests.deploy import small


def test_disk_fault_is_written_confirmed_by_the_log_and_removed(tmp_path):
    cluster = ProcessCluster(small.topology(), tmp_path, needs={Ability.DISK_FAULTS})
    file = Folder(tmp_path).disk_fault("a1")
    cluster.set_disk("a1", DiskFault(full=True))
    assert msgspec.json.decode(file.read_bytes(), type=DiskFault).full
    assert not cluster.disk_fault_hit("a1")
    cluster.log("a1").parent.mkdir(exist_ok=True)
    cluster.log("a1").write_text(hit_marker(file.stat().st_mtime_ns))
    assert cluster.disk_fault_hit("a1")
    cluster.set_disk("a1", None)
    assert not file.exists()


def test_flipped_bit_is_tracked_only_for_its_node(tmp_path):
    cluster = ProcessCluster(small.topology(), tmp_path)
    database = Folder(tmp_path).data("a1") / DISK / DATABASE
    database.parent.mkdir(parents=True)
    database.write_bytes(bytes(8))
    assert DATABASE in cluster.corrupt_disk("a1", random.Random(1))
    assert cluster.corruption("a1") is Corruption.PRESENT
    assert cluster.corruption("a2") is None
    with pytest.raises(ClusterError, match="not a node"):
        cluster.corrupt_disk("e1", random.Random(1))


def test_node_starts_with_its_clock_offset_or_zero(tmp_path, monkeypatch):
    library = Path("libfaketime.so")
    monkeypatch.setattr(faketime, "find", Mock(return_value=library))
    monkeypatch.setattr(Program, "start", Mock())
    cluster = ProcessCluster(
        small.topology(), tmp_path, needs={Ability.CLOCK}, command=lambda _: ["node"]
    )
    cluster.set_clock("a1", 60)
    for node, offset_s in (("a1", 60), ("a2", 0)):
        cluster.start([node], wait_s=0)
        clock = Folder(tmp_path).clock(node)
        assert clock.read_bytes() == faketime.moved_by(offset_s)
        assert Program.start.call_args.args[0] == [*faketime.under(library, clock), "node"]
    faketime.find.assert_called_once()
