"""The end-of-run checks pass a fault-free run and detect tampering with its evidence."""

from collections.abc import Iterator

import msgspec
import pytest

from loadtest.checkers import Verdict, run_checkers
from loadtest.client.history import SETTLED, Result, ResultRecord
from loadtest.verification.simulator.checks import final_checks
from loadtest.verification.simulator.plan import Setup
from loadtest.verification.simulator.world import World
from node.ledger.commands import Batch, decode_batch, encode_batch
from node.ledger.tables import Table
from node.replication.log import Entry, chain_hash

SITE = {"a": ("a1", "a2", "a3")}


@pytest.fixture
def world() -> Iterator[World]:
    """A cluster after four seconds of payments, all of them completed."""
    world = World(5, Setup(SITE, 2, terminals=4, rate=40.0))
    world.begin()
    world.run(4_000)
    for terminal in world.terminals:
        terminal.stop()
    world.run(6_000)
    assert all(terminal.idle for terminal in world.terminals)
    yield world
    world.close()


def verdicts(world: World) -> dict[str, Verdict]:
    """Run every checker on the simulation, and return the verdicts by checker name."""
    return {
        finding.checker: finding.verdict
        for finding in run_checkers(final_checks.collect_evidence(world))
    }


def failed_checkers(world: World) -> set[str]:
    return {name for name, verdict in verdicts(world).items() if verdict is Verdict.FAIL}


def last_approval(world: World) -> ResultRecord:
    """Return the last approval that a terminal received."""
    return next(
        line
        for line in reversed(world.lines)
        if isinstance(line, ResultRecord) and line.result is Result.OK
    )


def last_approved_batch(world: World) -> tuple[Entry, Batch]:
    """Return the log entry and batch of the last approval."""
    reply = last_approval(world).reply
    assert reply is not None
    entry = next(each for each in world.nodes["a1"].disk.entries if each.index == reply.index)
    return entry, decode_batch(entry.payload)


@pytest.mark.soak(ci=True)
def test_fault_free_run_passes_all_checkers(world: World) -> None:
    """A simulation without faults ends with all replicas in sync and all checks passed."""
    assert final_checks.why_not_converged(world) == ""
    assert set(verdicts(world).values()) == {Verdict.PASS}
    found = final_checks.collect_evidence(world)
    assert len(found.ledgers) == len(found.audits) == 3
    assert all(not audit.problem for audit in found.audits)
    assert all(ledger.in_sync for ledger in found.ledgers)
    assert sum(line.result in SETTLED for line in found.history.heard) > 80


@pytest.mark.soak(ci=True)
def test_response_missing_from_every_ledger_is_a_lost_approval(world: World) -> None:
    """The checkers catch an approval that a terminal received but no ledger contains."""
    reply = last_approval(world).reply
    assert reply is not None
    forged = msgspec.structs.replace(reply, index=reply.index + 1, settled_at_ms=1)
    world.lines.append(msgspec.structs.replace(last_approval(world), reply=forged))
    assert failed_checkers(world) == {"lost_approval", "wrong_replay"}


@pytest.mark.soak(ci=True)
def test_record_missing_from_one_replica_fails_checkers_and_audit(world: World) -> None:
    key = last_approval(world).key
    process = world.nodes["a2"].running
    assert process is not None
    picture = process.store.copy_contents()
    kept = [(name, row) for name, row in picture.rows.scan(Table.RECORD) if name != key]
    robbed = type(picture.rows)()
    for table in Table:
        robbed.put(table, kept if table is Table.RECORD else list(picture.rows.scan(table)))
    process.store.copy_contents = lambda: msgspec.structs.replace(picture, rows=robbed)  # type: ignore[method-assign]
    assert failed_checkers(world) >= {"lost_approval", "divergence"}
    assert any(
        audit.node == "a2" and audit.problem
        for audit in final_checks.collect_evidence(world).audits
    )


@pytest.mark.soak(ci=True)
def test_entry_changed_on_one_replica_fails_only_its_audit(world: World) -> None:
    entry, _ = last_approved_batch(world)
    world.nodes["a2"].disk.entries[entry.index - 1] = msgspec.structs.replace(entry, payload=b"")
    audits = final_checks.collect_evidence(world).audits
    assert [audit.node for audit in audits if audit.problem] == ["a2"]


@pytest.mark.soak(ci=True)
def test_checkers_return_unknown_when_an_in_sync_replica_is_down(world: World) -> None:
    world.nodes["a2"].crash()
    assert final_checks.why_not_converged(world) == "a2 does not run"
    assert set(verdicts(world).values()) == {Verdict.UNKNOWN}
    assert final_checks.collect_evidence(world).missing == (f"a2/{world.nodes['a2'].disk.disk_id}",)


# --- promotions with loss -------------------------------------------------------------------------


@pytest.mark.soak(ci=True)
def test_history_checks_skip_only_responses_discarded_by_a_forced_failover(
    world: World,
) -> None:
    """The checkers excuse a missing payment only if a forced failover discarded its entry.

    An entry that another site had at the same index, with the commands of one that is kept.
    """
    entry, held = last_approved_batch(world)
    stamp_ms = held.stamp_ms + 7
    payload = encode_batch(stamp_ms, held.commands)
    gone = Entry(entry.index, entry.epoch, payload, chain_hash(b"", entry.index, 1, payload))
    lost = [
        msgspec.structs.replace(
            line,
            reply=msgspec.structs.replace(
                line.reply, settled_at_ms=stamp_ms, rrn=f"0{line.reply.rrn}"
            ),
        )
        for line in world.history.heard
        if line.reply is not None and line.reply.index == entry.index
    ]
    assert lost
    before = world.history.heard
    world.lines.extend(lost)
    assert failed_checkers(world) == {"lost_approval", "wrong_replay"}

    world.invariants.given_up[gone.hash] = gone
    assert set(verdicts(world).values()) == {Verdict.PASS}
    assert final_checks.collect_evidence(world).history.heard == before

    world.invariants.given_up.clear()  # a survivor had it after all
    assert failed_checkers(world) == {"lost_approval", "wrong_replay"}


@pytest.mark.soak(ci=True)
def test_replica_discarded_by_a_forced_failover_is_not_compared(world: World) -> None:
    """A simulation's final ledger comparison omits a replica discarded by a forced failover."""
    configuration = world.etcd.configuration
    assert configuration is not None
    (a3,) = (each for each in configuration.members if each.node == "a3")
    without = configuration.with_set("a", configuration.active_set - {a3})
    changed = msgspec.structs.replace(without, given_up=frozenset({a3}))
    world.etcd.configuration = changed
    found = final_checks.collect_evidence(world)
    assert found.given_up == {str(a3)}
    assert {audit.node for audit in found.audits} == {"a1", "a2"}
    assert [ledger.name for ledger in found.ledgers if ledger.in_sync] == ["a1", "a2"]
