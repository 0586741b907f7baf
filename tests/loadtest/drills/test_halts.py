"""A drill fails if a node halts, unless the drill gave it a reason."""

import json
from unittest.mock import Mock

import pytest

from loadtest.drills.definition import drill as drills
from loadtest.drills.faults import FAULTS
from loadtest.drills.verdict import record
from loadtest.drills.verdict.evaluation import evaluate_folder
from loadtest.drills.verdict.verify import verify
from loadtest.evidence.events import Healed, Injected, OperatorCommand
from loadtest.evidence.ruling import Ruling
from tests.loadtest.sample_drill import DRILL, UNIX_AT_ZERO_MS, add_events, seal, write_unsealed
from tests.loadtest.verification.simulator.drill import SimLoadGenerator, play_drill

DAMAGED = "storage failed: stored data is damaged: page 7"
FULL = "storage failed: the disk is full"
DISCARDED = "this replica was discarded by a forced failover of the other site"


@pytest.fixture
def folder(tmp_path):
    folder = write_unsealed(tmp_path / "drill")
    replicas = json.loads((folder / "replicas.json").read_text())
    replicas["states"] = dict.fromkeys(("a1", "a2", "a3"))
    (folder / "replicas.json").write_text(json.dumps(replicas))
    return folder


def log(folder, event, detail="", **facts):
    line = {"at_ms": UNIX_AT_ZERO_MS + 13_000, "node": "a3", "event": event, "detail": detail}
    if facts:
        line["facts"] = facts
    with (folder / "log-a3.txt").open("a") as file:
        print(json.dumps(line), file=file)


def fault(name, node="a3", from_ms=9_000, to_ms=13_500, number=1):
    healed = Healed(number, node, began_ms=to_ms, at_ms=to_ms)
    return [Injected(number, name, (node,), at_ms=from_ms), healed]


def judge(folder):
    return evaluate_folder(folder, DRILL.thresholds)


def forced(at_ms):
    return [OperatorCommand("kessai site switch --to b --allow-data-loss", at_ms=at_ms)]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("reason", "events"),
    [
        (DAMAGED, []),
        (DAMAGED, fault("corrupt-disk", "a2")),
        (DAMAGED, fault("corrupt-disk", from_ms=16_000, to_ms=17_000)),
        (DAMAGED, fault("corrupt-disk", to_ms=10_000)),
        (DAMAGED, fault("kill")),
        (DAMAGED, fault("slow-disk")),
        (DAMAGED, fault("full-disk")),
        (DAMAGED, forced(9_000)),
        ("internal error: KeyError", fault("failing-disk")),
        (DISCARDED, [OperatorCommand("kessai site switch --to b", at_ms=9_000)]),
        (DISCARDED, forced(19_000)),
    ],
)
def test_halt_without_a_matching_cause_fails(folder, reason, events):
    log(folder, "halted", reason)
    add_events(folder, *events)
    verdict = judge(folder)
    assert verdict.ruling is Ruling.FAIL
    assert verdict.course.broken == f"a3 halted without an injected cause: {reason}"


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("reason", "events"),
    [
        (DAMAGED, fault("corrupt-disk")),
        (FULL, fault("full-disk")),
        ("storage failed: IOError", fault("failing-disk")),
        (DISCARDED, forced(9_000)),
        (FULL, fault("full-disk", to_ms=10_000) + fault("wrong-clock", number=2)),
    ],
)
def test_halt_that_the_drill_caused_passes(folder, reason, events):
    log(folder, "halted", reason)
    add_events(folder, *events)
    assert judge(folder).ruling is Ruling.PASS


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("cause", "reason", "events", "ruling"),
    [
        ("damaged", "reworded", fault("corrupt-disk"), Ruling.PASS),
        ("disk-full", "reworded", fault("full-disk"), Ruling.PASS),
        ("io-error", "reworded", fault("failing-disk"), Ruling.PASS),
        ("discarded", "reworded", forced(9_000), Ruling.PASS),
        ("damaged", FULL, fault("full-disk"), Ruling.FAIL),
        ("internal-error", DAMAGED, fault("corrupt-disk"), Ruling.FAIL),
        ("protocol-violation", DISCARDED, forced(9_000), Ruling.FAIL),
        ("of-a-later-release", "reworded", fault("failing-disk"), Ruling.FAIL),
    ],
)
def test_logged_cause_decides_whatever_the_message_says(folder, cause, reason, events, ruling):
    log(folder, "halted", reason, cause=cause)
    add_events(folder, *events)
    assert judge(folder).ruling is ruling


@pytest.mark.parametrize(("reason", "ruling"), [("mine", Ruling.PASS), ("other", Ruling.FAIL)])
def test_override_of_explains_halt_receives_the_message(folder, monkeypatch, reason, ruling):
    override = classmethod(lambda cls, reason: reason.startswith("mine"))
    monkeypatch.setattr(FAULTS["slow-disk"], "explains_halt", override)
    log(folder, "halted", reason, cause="internal-error")
    add_events(folder, *fault("slow-disk"))
    assert judge(folder).ruling is ruling


def test_verify_reproduces_a_failure_by_halt(folder):
    log(folder, "halted", DAMAGED)
    seal(folder)
    result = verify(folder)
    assert (result.sealed, result.now, result.differences) == (Ruling.FAIL, Ruling.FAIL, ())


def test_halt_fails_a_drill_that_collected_no_ledgers(folder):
    (folder / "replicas.json").unlink()
    assert judge(folder).ruling is Ruling.INCONCLUSIVE
    log(folder, "halted", DAMAGED)
    assert judge(folder).ruling is Ruling.FAIL


@pytest.mark.parametrize(
    "damage", [lambda it: (it / "log-a3.txt").unlink(), lambda it: log(it, "dropped")]
)
def test_drill_without_a_whole_log_is_inconclusive(folder, damage):
    damage(folder)
    verdict = judge(folder)
    assert verdict.ruling is Ruling.INCONCLUSIVE
    assert "halted: the log of a3" in verdict.reason


def test_node_on_a_host_that_logged_nothing_does_not_prevent_a_pass(folder):
    (folder / "log-a3.txt").unlink()
    record.copy_log(folder, Mock(read_log=lambda name, offset: b""), "a3", 0)
    assert judge(folder).ruling is Ruling.PASS


@pytest.mark.soak(ci=True)
def test_simulated_drill_fails_if_a_bystander_halts(tmp_path, monkeypatch):
    close = SimLoadGenerator.close

    def halt_a_follower_and_close(generator):
        cluster = generator._cluster
        follower = next(name for name, each in cluster.statuses().items() if not each.serving)
        cluster.world.nodes[follower].disk.fail_next_sync()
        cluster.sleep(0.7)
        close(generator)

    monkeypatch.setattr(SimLoadGenerator, "close", halt_a_follower_and_close)
    verdict, _ = play_drill(drills.find("leader-crash"), 1, tmp_path)
    assert verdict.ruling is Ruling.FAIL
    assert "halted without an injected cause" in verdict.course.broken
