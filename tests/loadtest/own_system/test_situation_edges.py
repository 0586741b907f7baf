"""Services at the edge of a situation: bugs that are easy to misplace, and odd but sound ones."""

import threading
import time
from collections import Counter

import pytest

from loadtest.evidence.ruling import Ruling
from loadtest.evidence.situations import Situation
from loadtest.own_system.sending import provoker
from loadtest.reports.verdict_text import describe_verdict
from tests.loadtest.own_system.bank import APPROVED, DECLINED, UNKNOWN, Bank
from tests.loadtest.own_system.provoking import wrong_rows

pytestmark = pytest.mark.soak(ci=True)

REAL_PAUSES_S = provoker._RETRY_PAUSES_S


def row(verdict, situation):
    return next(result for result in verdict.situation_rows if result.situation is situation)


async def test_late_retry_that_is_declined_fails(provoke):
    class Service(Bank):
        """The cached reply expires, and the unique index then declines the charged sale."""

        def _look_up(self, key, method):
            if key in self._replies and time.monotonic() > self._replies[key][1] + 0.25:
                return DECLINED, ""
            return super()._look_up(key, method)

    verdict = await provoke(Service(""))
    assert row(verdict, Situation.LATE_RETRY).wrong, describe_verdict(verdict).en


async def test_service_that_declines_every_second_sale_of_an_amount_does_not_pass(provoke):
    class Service(Bank):
        def _pay(self, payment):
            if self._last_sales.get(payment["terminal"]) == payment["amount"]:
                return DECLINED, ""
            self._last_sales[payment["terminal"]] = payment["amount"]
            return super()._pay(payment)

    verdict = await provoke(Service(""))
    assert verdict.ruling is not Ruling.PASS, row(verdict, Situation.SAME_AMOUNT)


@pytest.mark.parametrize("racy", ["refund", "capture"])
async def test_follow_up_that_races_with_its_own_retry_fails(provoke, racy):
    class Service(Bank):
        """Looks up the key, books under the original's lock, and then stores the key."""

        def handle(self, server, method, payment):
            if method != racy:
                return super().handle(server, method, payment)
            if known := self._look_up(payment["id"], method):
                return known
            reply = getattr(self, f"_{method}")(payment)
            self._replies[payment["id"]] = reply, time.monotonic()
            return reply

    verdict = await provoke(Service(""))
    assert verdict.ruling is Ruling.FAIL, describe_verdict(verdict).en


async def test_keyless_refund_behind_a_rate_limit_does_not_pass(provoke, monkeypatch):
    monkeypatch.setattr(provoker, "_RETRY_PAUSES_S", REAL_PAUSES_S)

    class Service(Bank):
        """Answers 429 to a refund for one second after the last with that id."""

        def _look_up(self, key, method):
            if method == "refund" and key in self._replies:
                is_limited = time.monotonic() < self._replies[key][1] + 1
                return (UNKNOWN, "") if is_limited else None
            return super()._look_up(key, method)

    verdict = await provoke(Service(""))
    assert verdict.ruling is not Ruling.PASS, row(verdict, Situation.LOST_REFUND_REPLY)


async def test_sound_service_that_refunds_only_booked_sales_passes(provoke):
    class Service(Bank):
        """Books a sale 200 ms after its reply, which is within the file's `settle_s`."""

        def _pay(self, payment):
            reference = f"ch_{next(self._references)}"

            def book():
                self.rows.append((payment["id"], payment["amount"], reference))
                self.amounts[reference] = payment["amount"]

            threading.Timer(0.2, book).start()
            return APPROVED, reference

        def charges(self, prefix):
            time.sleep(0.5)
            return super().charges(prefix)

    verdict = await provoke(Service(""), members="settle_s = 1")
    assert verdict.ruling is Ruling.PASS, describe_verdict(verdict).en


async def test_one_random_decline_does_not_hide_that_terminals_give_up(provoke):
    class Service(Bank):
        has_declined = False

        def _pay(self, payment):
            if payment["terminal"] == 0 and not self.has_declined:
                self.has_declined = True
                return DECLINED, ""
            return super()._pay(payment)

    verdict = await provoke(Service(""), "give up")
    assert wrong_rows(verdict) == {Situation.GIVING_UP}, describe_verdict(verdict).en


@pytest.mark.parametrize("policy", ["retry", "reverse"])
async def test_retry_without_an_answer_is_no_evidence_unless_the_terminal_reverses(provoke, policy):
    class Service(Bank):
        def _look_up(self, key, method):
            known = super()._look_up(key, method)
            return (UNKNOWN, "") if known and method == "pay" else known

    verdict = await provoke(Service(""), policy, members="retries = 1")
    if policy == "reverse":
        assert verdict.ruling is Ruling.PASS, describe_verdict(verdict).en
    else:
        assert verdict.ruling is Ruling.INCONCLUSIVE
        assert "already paid" in verdict.reason
        assert (row(verdict, Situation.LOST_REPLY).ran, wrong_rows(verdict)) == (0, set())


async def test_refunds_that_are_all_declined_get_advice(provoke):
    verdict = await provoke(Bank("declines every refund"))
    assert "remove the method refund" in verdict.reason


async def test_terminal_sends_no_more_retries_than_it_declares(provoke):
    sent = Counter()

    class Service(Bank):
        def handle(self, server, method, payment):
            sent[payment["id"]] += method == "pay"
            return super().handle(server, method, payment)

    await provoke(Service("answers 409 to a known id"), "reverse", members="retries = 1")
    assert max(sent.values()) <= 2


async def test_refunds_that_never_exceed_their_sale_are_not_said_to(provoke):
    class Service(Bank):
        """Takes a second refund of a sale for a retry of the first."""

        def _refund(self, payment):
            with self._locks.setdefault("refunds", threading.Lock()):
                if self.used[payment["original_reference"]]:
                    return APPROVED, ""
                return super()._refund(payment)

    bank = Service("")
    verdict = await provoke(bank)
    assert (verdict.ruling, bank.count_exceeded()) == (Ruling.FAIL, 0)
    assert "exceed their sale" not in describe_verdict(verdict).en


async def test_story_keeps_the_case_of_references(provoke):
    class Service(Bank):
        def _pay(self, payment):
            outcome, reference = super()._pay(payment)
            self.amounts[f"{reference}_AbC"] = payment["amount"]
            return outcome, f"{reference}_AbC"

    verdict = await provoke(Service("has no keys"))
    assert "_AbC" in row(verdict, Situation.LOST_REPLY).story


async def test_story_names_the_note_of_a_reply(provoke):
    members = (
        "def pay(self, payment): r = self.send('pay', payment); "
        "return Reply(r.outcome, r.reference, 'db-2')"
    )
    verdict = await provoke(Bank("keeps keys in one server"), members=members)
    assert "db-2" in row(verdict, Situation.LOST_REPLY).story


async def test_declined_sale_with_a_known_id_is_not_retried_for_ever(provoke):
    sent = Counter()

    class Service(Bank):
        """Answers 409 to a known id, but relents in the end, so that the test does not hang."""

        def handle(self, server, method, payment):
            sent[payment["id"]] += 1
            if sent[payment["id"]] > 10:
                return self._replies[payment["id"]][0]
            return super().handle(server, method, payment)

        def _pay(self, payment):
            if payment["amount"] % 7 == 0:
                time.sleep(0.02)
                return DECLINED, ""
            return super()._pay(payment)

    await provoke(Service("answers 409 to a known id"))
    assert max(sent.values()) <= 10
