"""Which ledger may use a real acquirer's line, and where its reference numbers start."""

import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from coordinator.configuration import Configuration, ReplicaId
from coordinator.runtime.settings import dump
from deploy.backup.source import lineage_of
from deploy.cli.identity import Consent, starting_ledger
from deploy.clusters import ClusterError
from deploy.local.folder import Folder
from deploy.local.line_record import LineRecord, LineRecordFile
from deploy.operations.initialisation import plan_of, reference_base
from deploy.topology import find
from deploy.topology.acquirers import Acquirer
from kessai_wire.control_pb2 import NodeStatus
from node.ledger import references
from node.ledger.references import CLOCK_SPAN, FAILOVER_GAP, new_ledger_base, reference_offset

CARDS = frozenset({"cards"})
NONE = find("one-site-3node")
REAL = replace(NONE, acquirers=(Acquirer("cards", "127.0.0.1:8583", ("CREDIT",)),))
TEST = replace(NONE, acquirers=(replace(REAL.acquirers[0], simulated=True),))
EXEMPT = replace(NONE, without_acquirer=("CREDIT", "UNIONPAY", "J_DEBIT", "DCC"))


class Machine:
    """Stands in for a local cluster. Its ledger exists while `has_data` is true."""

    def __init__(self, root):
        self.root, self.id, self.has_data, self.ledgers = root, "", False, 0

    def up(self, topology, new_ledger=False, after=None, allow=False, fails=False):
        cluster = SimpleNamespace(
            topology=topology,
            root=self.root,
            recorded_id=lambda: self.id,
            allow_new_ledger=lambda: setattr(self, "id", ""),
            has_empty_disk=lambda node: not self.has_data,
            running=tuple,
        )
        with starting_ledger(cluster, Consent(new_ledger, after, allow)):
            if fails:
                raise OSError("a port is busy")
            self.ledgers += not self.has_data
            self.id, self.has_data = f"ledger-{self.ledgers}", True
        return cluster.used_serial


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


def test_ledger_loses_its_last_acquirer_only_if_every_card_service_is_exempt(machine):
    machine.up(REAL)
    for exempt in ((), ("CREDIT",)):
        with pytest.raises(ClusterError, match="without_acquirer"):
            machine.up(replace(NONE, without_acquirer=exempt), allow=True)
    machine.up(EXEMPT)
    machine.up(replace(TEST, acquirers=(replace(TEST.acquirers[0], name="trial"),)))
    machine.up(REAL)


def test_test_acquirer_never_takes_the_place_of_a_real_one(machine):
    machine.up(REAL)
    machine.up(EXEMPT)
    with pytest.raises(ClusterError, match="would consume"):
        machine.up(TEST, allow=True)


def test_ledger_with_test_payments_needs_consent_once_for_the_real_acquirer(machine):
    machine.up(TEST)
    with pytest.raises(ClusterError, match=r"test payments.*--allow-real-acquirers"):
        machine.up(REAL)
    machine.up(REAL, allow=True)
    machine.up(REAL)
    assert LineRecordFile(machine.root, REAL).read() == LineRecord(real=CARDS)


def test_real_acquirer_can_be_added_to_a_ledger_without_consent(machine):
    machine.up(NONE)
    assert not LineRecordFile(machine.root, NONE).path.exists()
    machine.up(REAL)
    assert LineRecordFile(machine.root, REAL).read().real == CARDS


def test_failed_first_start_does_not_tie_the_cluster_to_its_acquirer(machine):
    with pytest.raises(OSError, match="busy"):
        machine.up(REAL, fails=True)
    machine.up(TEST)
    assert LineRecordFile(machine.root, TEST).read() == LineRecord(tested=CARDS)


def test_copy_is_guarded_even_if_its_restore_never_started_it(machine):
    LineRecordFile(machine.root, NONE).write(LineRecord(is_copy=True))
    with pytest.raises(ClusterError, match="restored copy"):
        machine.up(REAL)


def test_cluster_of_an_earlier_release_is_guarded_by_its_stored_topology(machine):
    Folder(machine.root).write(machine.root / "topology.json", dump(REAL))
    machine.id, machine.has_data = "old", True
    with pytest.raises(ClusterError, match="would consume"):
        machine.up(TEST)


@pytest.mark.parametrize("content", [b"", b"[]", b'{"format": 2}', b'{"real": 1}'])
def test_unreadable_record_refuses_the_start_and_names_its_file(machine, content):
    Folder(machine.root).write(LineRecordFile(machine.root, REAL).path, content)
    with pytest.raises(ClusterError, match=r"acquirers\.json"):
        machine.up(REAL)


def test_record_of_format_1_is_read(machine):
    file = LineRecordFile(machine.root, REAL)
    content = b'{"format":1,"is_copy":true,"real":["cards"],"tested":["debit"]}'
    Folder(machine.root).write(file.path, content)
    assert file.read() == LineRecord(CARDS, frozenset({"debit"}), is_copy=True)


def test_N5_new_ledger_at_a_real_acquirer_needs_the_last_reference(machine, capsys):
    machine.up(REAL)
    machine.up(REAL, new_ledger=True)
    assert "changed nothing" in capsys.readouterr().err
    machine.has_data = False
    for after, cause in ((None, "--after-reference"), (16**9 - 1, "too few reference numbers")):
        with pytest.raises(ClusterError, match=cause):
            machine.up(REAL, new_ledger=True, after=after)
        assert machine.id == "ledger-1"
    assert machine.up(REAL, new_ledger=True, after=77) == 77


def test_N5_only_a_real_acquirer_or_a_given_reference_moves_the_first_number():
    assert plan_of(NONE).reference_base == plan_of(TEST).reference_base == 0
    assert plan_of(REAL).reference_base > 0
    assert reference_base(NONE, 2**35) > 2**35


def test_N5_new_ledger_starts_outside_the_numbers_of_a_recent_one():
    rng = random.Random(5)
    for _ in range(1000):
        created_ms, age_ms = rng.randrange(2**41), rng.randrange(1, CLOCK_SPAN)
        first = new_ledger_base(0, created_ms)
        assert not first <= new_ledger_base(0, created_ms + age_ms) < first + age_ms


def test_N5_base_is_stored_added_to_the_offset_and_covered_by_a_backup():
    one = frozenset({ReplicaId("a1", "d")})
    plain = Configuration("id", "a", {"a": one}, 1, frozenset({ReplicaId("b1", "d")}), 5)
    based = replace(plain, reference_base=3 * FAILOVER_GAP + 1)
    assert b"reference_base" not in plain.to_json()
    assert Configuration.from_json(based.to_json()) == based
    assert reference_offset(based) == 4 * FAILOVER_GAP + 1
    status = NodeStatus(given_up=["b1/d"], reference_base=based.reference_base)
    assert references.failover_offset(lineage_of(status)[1]) >= reference_offset(based)
