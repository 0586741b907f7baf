"""Auditing replicas at a common index, and the node client's status and export calls."""

import json
import threading
import time
from typing import Any

import grpc
import pytest

from deploy.clusters.node_client import Control, StatusPoll
from deploy.operations.audit import audit
from deploy.topology import Endpoint
from tests.deploy.cli.test_site_cli import audited
from tests.deploy.fakes import FakeNode, FakeReplica, serving, status
from tests.ports import free_addresses


def test_idle_cluster_is_audited_at_its_current_index() -> None:
    """With no traffic, the consistency check compares all replicas at their current log index."""
    with serving(*(FakeReplica(name) for name in ("a1", "a2", "a3"))) as endpoints:
        found = audit(endpoints)
    assert found.ok
    assert found.index == 40
    assert {each.node for each in found.replicas} == {"a1", "a2", "a3"}
    assert all(each.index == 40 for each in found.replicas)


@pytest.mark.soak(ci=True)
def test_busy_cluster_is_audited_at_a_future_index() -> None:
    """Under load, an audit picks a log index ahead of all replicas and compares them there."""
    moving = [FakeReplica(name, applied=100, rate=300) for name in ("a1", "a2", "a3")]
    with serving(*moving) as endpoints:
        found = audit(endpoints)
    assert found.ok
    assert found.index > 100
    assert len({each.chain_hash for each in found.replicas}) == 1


@pytest.mark.soak(ci=True)
def test_busy_node_that_takes_over_a_second_to_reply_is_audited() -> None:
    class Busy(FakeReplica):
        def Status(self, request, context):
            time.sleep(1.1)
            return super().Status(request, context)

    with serving(FakeReplica("a1", rate=100), Busy("a2", rate=100)) as endpoints:
        found = audit(endpoints)
    assert (found.ok, len(found.replicas)) == (True, 2)


@pytest.mark.soak(ci=True)
def test_audit_retries_when_the_cluster_goes_idle_before_the_chosen_index() -> None:
    """If payments stop before the log reaches the audit's index, it picks a lower index."""
    # Moving while the index is chosen, it stops before it gets there.
    slowing = [FakeReplica(name, applied=0, rate=200, stop_at=80) for name in ("a1", "a2")]
    with serving(*slowing) as endpoints:
        found = audit(endpoints, catch_up_s=0.4)
    assert found.ok
    assert found.index <= 80


@pytest.mark.parametrize(
    ("second", "problems"),
    [
        ({"fork_at": 30}, ["chain hash differs: ", "ledger digest differs: "]),
        ({"problem": "7 is not 8"}, ["a2: 7 is not 8"]),
    ],
)
def test_audit_reports_diverged_replicas_and_local_inconsistencies(
    second: dict[str, Any], problems: list[str]
) -> None:
    with serving(FakeReplica("a1"), FakeReplica("a2", **second)) as endpoints:
        found = audit(endpoints)
    assert not found.ok
    assert len(found.problems) == len(problems)
    for told, words in zip(found.problems, problems, strict=True):
        assert told.startswith(words)
        assert "a2" in told


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("third", "why"),
    [
        ({"applied": 12}, "is at 12, not at 40"),
        ({"freezes": True}, "stopped answering during the audit"),
        pytest.param({"applied": 0, "rate": 5}, "is at ", marks=pytest.mark.soak),
        (None, ""),
    ],
)
def test_audit_fails_and_names_a_replica_that_cannot_be_compared(
    third: dict[str, Any] | None, why: str
) -> None:
    replicas = [FakeReplica("a1"), FakeReplica("a2")]
    if third is not None:
        replicas.append(FakeReplica("a3", **third))
    with serving(*replicas) as endpoints:
        (nobody,) = free_addresses(1)
        found = audit({"a3": Endpoint(nobody), **endpoints}, catch_up_s=0.4)
    assert not found.ok
    assert found.problems == ()
    assert {each.node for each in found.replicas} == {"a1", "a2"}
    assert list(found.silent) == ["a3"]
    assert found.silent["a3"].startswith(why)
    assert found.timed_out == (third is not None)


def test_audit_that_crashes_on_a_node_or_has_no_node_has_not_timed_out() -> None:
    class Broken(FakeReplica):
        def Audit(self, request, context):
            context.abort(grpc.StatusCode.UNAVAILABLE, "the audit process exited with status 1")

    with serving(FakeReplica("a1"), Broken("a2")) as endpoints:
        for found in (audit(endpoints), audit({})):
            assert (found.ok, found.timed_out) == (False, False)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("flags", "scope"),
    [
        ((), "changes since"),
        (("--full",), "full audit"),
    ],
)
def test_audit_command_is_incremental_unless_a_full_audit_is_requested(flags, scope):
    with serving(FakeReplica("a1")) as endpoints:
        result = audited(endpoints, *flags)
    assert (result.exit_code, scope in result.output) == (0, True)


@pytest.mark.parametrize(("rounds", "exit_code"), [(0, 1), (3, 0)])
def test_a_continuous_audit_shows_progress_and_runs_until_ctrl_c(monkeypatch, rounds, exit_code):
    left = iter(range(rounds))

    def interrupted(endpoints, *, full, show_progress):
        if next(left, None) is None:
            show_progress({"a1": "routine 5%", "a2": ""})
            raise KeyboardInterrupt
        return audit(endpoints, full=full)

    monkeypatch.setattr("deploy.cli.audit.audit_cluster", interrupted)
    monkeypatch.setattr("deploy.cli.audit.PROGRESS_EVERY_S", 0)
    with serving(FakeReplica("a1")) as endpoints:
        result = audited(endpoints, "--continuous", "--every", "0")
    assert result.exit_code == exit_code
    assert f"{rounds} of {rounds} rounds" in result.stdout
    assert result.stderr == "auditing: a1 routine 5%\naudit cancelled\n"


def test_an_audit_has_no_deadline_and_an_interrupt_cancels_it_on_the_node():
    remaining, cancelled = [], threading.Event()

    class Slow(FakeReplica):
        def Audit(self, request, context):
            context.add_callback(cancelled.set)
            remaining.append(context.time_remaining())
            cancelled.wait(60)
            return super().Audit(request, context)

    def interrupt(progress):
        if remaining and progress == {"a1": "full 37%"}:
            raise KeyboardInterrupt

    with serving(Slow("a1")) as endpoints:
        with pytest.raises(KeyboardInterrupt):
            audit(endpoints, show_progress=interrupt)
        assert cancelled.wait(30)
    assert remaining[0] is None or remaining[0] > 10**9


# --- one node -------------------------------------------------------------------------------------


def test_exported_records_may_exceed_the_grpc_message_limit() -> None:
    # One entry of a busy log, and many of them in one message: gRPC's own limit is 4 MiB.
    lines = tuple(json.dumps({"index": index, "keys": "k" * 3_000_000}) for index in (1, 2, 3))
    with serving(FakeNode(status("a1"), holds=lines)) as endpoints, Control(endpoints["a1"]) as a1:
        assert tuple(a1.since(0)) == lines


def test_status_poll_returns_the_status_and_none_once_the_node_stops() -> None:
    with serving(FakeNode(status("a1"))) as endpoints:
        poll = StatusPoll(endpoints)
        found = poll.ask(5.0)["a1"]
        assert found is not None
        assert found.node == "a1"
    assert poll.ask(5.0) == {"a1": None}
    poll.close()
