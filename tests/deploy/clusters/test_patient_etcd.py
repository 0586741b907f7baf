"""What the table of commands does not reach: other writers, refusals and the shared timeout."""

import time

import pytest

from coordinator.keyvalue import (
    Delete,
    OutcomeUnknown,
    Put,
    QuotaExceeded,
    Refused,
    Unavailable,
    Unchanged,
)
from coordinator.records import Keys
from deploy.clusters import patience
from deploy.clusters.patience import Effect, patiently
from deploy.clusters.patient_etcd import PatientEtcd
from loadtest.verification.simulator.hosts.etcd_state import Keyspace

KEYS = Keys("c")


class Etcd:
    """Each write first takes the next of `mishaps`: an error, or a function to run instead."""

    def __init__(self, *mishaps, state=None):
        self.state, self.mishaps = state or Keyspace(()), list(mishaps)

    async def transact(self, guards, then, otherwise=()):
        if guards and self.mishaps:
            mishap = self.mishaps.pop(0)
            if isinstance(mishap, Exception):
                raise mishap
            await mishap(lambda: self.state.transact(guards, then, otherwise))
        return self.state.transact(guards, then, otherwise)


@pytest.fixture(autouse=True)
def no_delay(monkeypatch):
    monkeypatch.setattr(patience, "RETRY_DELAY_S", 0)


@pytest.mark.parametrize("has_committed", [False, True])
async def test_write_commits_once_although_another_command_writes_meanwhile(has_committed):
    async def lose_reply(commit):
        if has_committed:
            commit()
        await PatientEtcd(Etcd(state=etcd.state), "c").put("other", b"")
        raise OutcomeUnknown("timed out")

    etcd = Etcd(lose_reply)
    with patiently():
        revision = await PatientEtcd(etcd, "c").put("mine", b"")
    assert [change.mod_revision for change in etcd.state.since(0, "mine")] == [revision]


async def test_write_is_not_repeated_once_later_receipts_may_have_displaced_its_own():
    async def lose_reply(commit):
        commit()
        for _ in range(150):  # as when a restore publishes its revocations
            await PatientEtcd(Etcd(state=etcd.state), "c").put("other", b"")
        raise OutcomeUnknown("timed out")

    etcd = Etcd(lose_reply)
    with patiently(), pytest.raises(OutcomeUnknown):
        await PatientEtcd(etcd, "c").put("mine", b"")
    assert len(etcd.state.since(0, "mine")) == 1


async def test_write_whose_own_guard_fails_has_no_effect():
    etcd = Etcd(OutcomeUnknown("timed out"))
    with patiently() as command:
        outcome = await PatientEtcd(etcd, "c").transact([Unchanged("key", 7)], [Put("key", b"")])
    assert (outcome.succeeded, outcome.found, command.effect) == (False, {}, Effect.NONE)


async def test_delayed_copy_of_a_refused_write_cannot_commit_once_its_guard_holds_again():
    delayed = []

    async def delay(commit):
        delayed.append(commit)
        raise OutcomeUnknown("timed out")

    etcd = Etcd(delay)
    etcd.state.transact((), [Put("key", b"theirs")])
    with patiently():
        outcome = await PatientEtcd(etcd, "c").transact([Unchanged("key", 0)], [Put("key", b"")])
    assert not outcome.succeeded
    etcd.state.transact((), [Delete("key")])  # an expired lease or 0.8.0 leaves no receipt
    assert not delayed.pop()().succeeded


@pytest.mark.parametrize(
    ("errors", "raised", "effect"),
    [
        ([Refused("denied")], Refused, Effect.NONE),
        ([Unavailable("no leader"), Refused("denied")], Refused, Effect.NONE),
        ([OutcomeUnknown("timed out"), Refused("denied")], OutcomeUnknown, Effect.POSSIBLE),
        ([QuotaExceeded("full")], QuotaExceeded, Effect.POSSIBLE),
    ],
)
async def test_refusal_ends_the_wait_and_is_definite_unless_a_copy_was_sent(errors, raised, effect):
    with patiently() as command, pytest.raises(raised):
        await PatientEtcd(Etcd(*errors), "c").put("key", b"")
    assert command.effect is effect


async def test_receipts_stay_small_and_replace_an_unreadable_value():
    etcd = Etcd()
    etcd.state.transact((), [Put(KEYS.receipts, b"{")])
    with patiently():
        for _ in range(200):
            await PatientEtcd(etcd, "c").put("key", b"")
    (receipts,) = etcd.state.list(KEYS.prefix).pairs
    assert len(receipts.value) < 3000


def test_requests_share_the_timeout_until_one_is_answered():
    with patiently(10) as command:
        assert command.record_silence(Unavailable(), time.monotonic() - 6)
        assert not command.record_silence(Unavailable(), time.monotonic() - 6)
        patience.repeat(dict)
        assert command.remaining_s == 10
