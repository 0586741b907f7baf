"""A payment system that records who was told what, who was charged what, and who was refused.

It imports nothing from Kessai. One request runs at a time, and others get their turn only while it
is in `_pause`. So every race is one that a flaw has put there.
"""

import itertools
import math
import random
import threading
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field

from tests.loadtest.own_system.truth.cases import TIMEOUT_S, WITH_COMMANDS

_RACE_S = 0.005
_HELD_S = 0.5  # the messages that a consumer holds when it dies
_LEASES = 3
_PAGE = 100
_EARLIER_ROWS = [("ch_yesterday", 500), ("ch_yesterday", -500)]
_SIGNS = {"pay": 1, "capture": 1, "refund": -1, "authorise": 0}


class Unavailable(Exception):
    """The client gets an error of this name in place of a reply."""


@dataclass(eq=False)
class Payment:
    id: str
    method: str
    amount: int
    account: str
    original: Payment | None
    sent_s: float
    is_approved: bool | None = None
    is_answered: bool = False
    answered_s: float = math.inf
    is_result_told: bool = False
    is_overruled: bool = False
    is_abandoned: bool = False
    is_cancelled: bool = False
    reference: str = ""
    references_told: set[str] = field(default_factory=set)
    in_flight: int = 0
    used: int = 0
    locked_until_s: float = -math.inf
    is_repeat_declined: bool = False
    keys: dict[int, float] = field(default_factory=dict)  # when each server stored its key
    rows: list[Row] = field(default_factory=list)

    @property
    def is_told_approved(self):
        is_final = self.is_result_told and not (self.is_abandoned or self.is_overruled)
        return bool(self.is_approved) and is_final

    @property
    def due(self):
        return _SIGNS[self.method] * self.amount if self.is_told_approved else 0

    @property
    def booked(self):
        return sum(row.amount for row in self.rows if row.exists())


@dataclass(eq=False)
class Row:
    id: str
    reference: str
    amount: int
    from_s: float
    until_s: float = math.inf
    queued_s: float = 0.0

    def exists(self):
        return self.from_s <= time.monotonic() < self.until_s

    def is_listed(self, lag_s):
        return self.from_s + max(lag_s, self.queued_s) <= time.monotonic() < self.until_s


class Model:
    """`on_look` is called whenever the charges are listed, and `on_command` before a command."""

    def __init__(self, case):
        self.case = case
        self.has = case.has
        self.payments = {}
        self.openings = {}
        self.wrong_accounts = Counter()
        self.wrong_totals = Counter()
        self.lost_earlier = 0
        self.refusals = defaultdict(list)  # when each outage refused a request or a health check
        self.prefix = None
        self.on_look = self.on_command = lambda: None
        self._lock = threading.Lock()
        self._random = random.Random(case.seed)
        self._numbers = itertools.count(1)
        self._connections = itertools.count()
        self._rows = []
        self._stale_rows = []
        self._moves = defaultdict(list)
        self._spent = Counter()
        self._commands_s = {}
        self._latest = {}
        self._leased = 0
        self._buffer = None
        self._paid_s = -math.inf

    def handle(self, name, *arguments):
        with self._lock:
            try:
                return getattr(self, f"_{name}")(*arguments)
            except Unavailable as error:
                return {"error": str(error)}

    def _pause(self, seconds):
        self._lock.release()
        time.sleep(seconds)
        self._lock.acquire()

    def _strikes(self, name, payment, share=0.03):
        """Choose payments at random, but none of a trial, which would end the command."""
        return self.has(name) and self._place(payment, name) < share

    def _place(self, payment, salt):
        if payment.id[:5] != self.prefix:
            return 1.0
        return random.Random(f"{self.case.seed}{salt}{payment.id[5:]}").random()

    # --- payments ---

    def _connect(self):
        return next(self._connections) % 2

    def _send(self, server, method, fields):
        self._paid_s = began_s = time.monotonic()
        id_ = fields["id"]
        if self.prefix is None and fields["terminal"]:  # a trial has only the first terminal
            self.prefix, self._commands_s["load"] = id_[:5], began_s
        assert not self.has("preparation") or fields["prepared"] == (fields["original_id"] or id_)
        original = self.payments.get(fields["original_id"])
        kind = "pay" if method == "reverse" else method
        payment = self.payments.setdefault(
            id_, Payment(id_, kind, fields["amount"], fields["account"], original, began_s)
        )
        payment.is_abandoned |= method == "reverse"
        self._pause(self.case.reply_s * self._random.uniform(0.45, 0.55))
        is_reply_lost = self._meet_trouble(payment)
        if method == "reverse":
            self._reverse(payment)
        elif self._rejects_known_id(payment, fields["is_repeat"]):
            return [False, ""]
        else:
            self._pay_once(payment, server)
        reference = "" if method == "reverse" else payment.reference
        self._pause(self.case.reply_s / 2)
        if is_reply_lost:
            raise Unavailable("ConnectionReset")
        payment.is_answered = payment.is_result_told = True
        payment.answered_s = min(payment.answered_s, time.monotonic())
        if reference and self.case.has_references:
            payment.references_told.add(reference)
        return [method == "reverse" or bool(payment.is_approved), reference]

    def _meet_trouble(self, payment):
        """Raise `Unavailable`, or return whether the request will lose its reply."""
        for outage in self._list_outages():
            if self._place(payment, "shard") < outage.share:
                self.refusals[outage].append(time.monotonic())
                if outage.symptom == "loses replies":
                    return True
                self._pause(TIMEOUT_S + 0.5 if outage.symptom == "hangs" else 0)
                raise Unavailable("ConnectionRefused")
        if self.has("leases") and self._leased < _LEASES and 0 <= self._since_event_s() < 1:
            self._leased += 1
            payment.locked_until_s = time.monotonic() + self.case.delay_s
        if time.monotonic() < payment.locked_until_s:
            raise Unavailable("Conflict")
        luck = self._random.random() if payment.id[:5] == self.prefix else 0.5
        if self.has("errors that never end") and self._since_event_s() >= 0 and luck < 0.2:
            raise Unavailable("ReadOnly")
        if self.has("stray errors") and luck < 0.004:
            raise Unavailable("InternalError")
        if self.has("429") and 0.1 < luck < 0.104:
            raise Unavailable("TooManyRequests")
        return self.has("stray lost replies") and luck > 0.997

    def _rejects_known_id(self, payment, is_repeat):
        """Act as a unique index does. Raise `Unavailable`, or return whether to decline."""
        if not (payment.keys and payment.id[:5] == self.prefix):
            return False
        is_earlier = min(payment.keys.values()) < self._commands_s.get("cutover", -math.inf)
        is_earlier &= "rollback" not in self._commands_s
        if is_earlier and self.has("fails on ids from before the cutover"):
            raise Unavailable("UniqueViolation")
        is_declined = self.has("declines a known id") or (
            is_earlier and self.has("declines ids from before the cutover")
        )
        if is_declined and is_repeat:  # nobody hears a first request that lost to its retry
            payment.is_answered = payment.is_repeat_declined = True
            # `retries` withholds a first reply, so its customer hears what an early retry gets.
            if self.case.run == "retries" and time.monotonic() - payment.sent_s < 15:
                payment.is_overruled = True
        return is_declined

    def _pay_once(self, payment, server):
        server = server if self.has("keeps keys in one server's memory") else 0
        while payment.in_flight and not self.has("checks a key before it stores it"):
            if self.has("409 in flight"):
                raise Unavailable("Conflict")
            self._pause(0.001)
        if self._is_known(payment, server):
            if self.has("has only a lock that expires") or self.has("answers a known id with 409"):
                raise Unavailable("Conflict")
            if self.has("credits a retry again") and payment.method == "pay" and payment.rows:
                self.wrong_totals["merchant"] += payment.amount
            if self.has("books a retry under a new reference") and payment.rows:
                self._add_row(payment, payment.rows[0].amount).reference = self._new_reference()
            return
        payment.in_flight += 1
        self._buffer = payment
        self._pause(0.002)
        is_overwritten = self._buffer is not payment and not self._is_pair(payment, self._buffer)
        if payment.is_approved is None:
            payment.is_approved = self._decide(payment)
        if payment.is_approved and not payment.is_cancelled:
            self._pause(_RACE_S)
            payment.reference = self._new_reference()
            self._book(payment, is_overwritten)
        payment.keys[server] = time.monotonic()
        payment.in_flight -= 1

    def _new_reference(self):
        return f"ch_{next(self._numbers)}"

    def _is_pair(self, one, other):
        """Whether one terminal sent both, which shows nothing about the arrivals."""
        return one.id[:8] == other.id[:8]

    def _is_known(self, payment, server):
        kept_s = math.inf
        if self.has("has only a lock that expires"):
            kept_s = 40
        if self.has("lets keys expire"):
            kept_s = 10
        if self.has("has no keys for refunds" if payment.method == "refund" else "has no keys"):
            kept_s = 0
        return time.monotonic() - payment.keys.get(server, -math.inf) < kept_s

    def _decide(self, payment):
        if payment.is_cancelled or self._strikes("declines", payment, 0.05):
            return False
        if self._strikes("declines after the charge", payment):
            self._add_row(payment, _SIGNS[payment.method] * payment.amount)
            return False
        if original := payment.original:
            is_alone = payment.method == "refund" and self.has("checks each refund alone")
            fits = is_alone or original.used + payment.amount <= original.amount
            if self.has(f"{payment.method}s without a lock"):
                self._pause(_RACE_S)
            original.used += payment.amount if fits else 0
            return fits
        left = self.openings.get(payment.account, math.inf) - self._spent[payment.account]
        fits = payment.amount <= left or self.has("ignores the balance")
        if self.has("spends without a lock"):
            self._pause(_RACE_S)
        self._spent[payment.account] += payment.amount if fits else 0
        return fits

    def _book(self, payment, is_overwritten):
        amount = _SIGNS[payment.method] * payment.amount
        terminal = payment.id[:8]
        previous, self._latest[terminal] = self._latest.get(terminal, payment), payment
        is_twin = previous is not payment and previous.amount == amount and not payment.original
        if not amount or (is_twin and self.has("takes the amount for a key")):
            return
        is_held = 0 <= self._since_event_s() < 3  # which outlasts a short outage
        if self._strikes("loses bookings", payment):
            return
        if is_held and self._strikes("acknowledges before it commits", payment, 0.7):
            return
        if is_overwritten and self.has("shares a buffer between payments"):
            amount += 7
        row = self._add_row(payment, amount - self._strikes("rounds amounts", payment, 0.1))
        if self._strikes("doubles bookings", payment):
            self._add_row(payment, amount)
        if self._strikes("doubles bookings later", payment):
            late = self._add_row(payment, amount)
            late.from_s += max(self.case.delay_s, self._lag_s)
            late.queued_s = 0.0
        if self._strikes("doubles bookings under new references", payment):
            self._add_row(payment, amount).reference = self._new_reference()
        if self._strikes("loses bookings after a minute", payment):
            row.until_s = row.from_s + 60
        if self._strikes("charges again downstream", payment):
            self.wrong_totals["processor"] += abs(amount)
        is_moved = self._since_s("cutover") > 4 and "rollback" not in self._commands_s
        if is_moved and self._strikes("pays into the old database", payment, 0.1):
            row.until_s = row.from_s
            self._stale_rows.append(row)

    def _add_row(self, payment, amount):
        row = Row(payment.id, payment.reference or payment.id, amount, time.monotonic())
        if payment.id[:5] == self.prefix:
            row.queued_s = self._find_queued_s()
        moves = self._moves[payment.account]
        has_met = moves and row.from_s - moves[-1].from_s < _RACE_S
        if has_met and self._strikes("loses updates of a balance", payment, 1):
            self.wrong_accounts[payment.account] += moves[-1].amount
        if amount:
            for rows in (self._rows, payment.rows, moves):
                rows.append(row)
        return row

    def _find_queued_s(self):
        """Return how long a booking that is made now takes to reach the books."""
        since_s, delay_s = self._since_event_s(), self.case.delay_s
        if since_s < 0:
            return 0.0
        if self.has("a backlog") or (self.has("redeliveries") and since_s < _HELD_S):
            return delay_s
        return delay_s - since_s % delay_s if self.has("batches") else 0.0

    def _reverse(self, payment):
        while payment.in_flight:
            self._pause(0.001)
        if payment.is_cancelled and not self.has("reverses twice"):
            return
        if payment.rows:
            self._add_row(payment, -(payment.amount if payment.is_cancelled else payment.booked))
        payment.is_cancelled = bool(payment.keys) or not self.has("forgets an early reversal")

    # --- books ---

    @property
    def _lag_s(self):
        return self.case.lag_s if self.has("a list that lags") else 0

    def _charges(self, prefix):
        if prefix == self.prefix:
            self.on_look()
        rows = [row for row in self._rows if row.is_listed(self._lag_s)]
        if self.has("lists the newest page"):
            rows = rows[-_PAGE:]
        elif not self.has("a list of references"):
            rows = [row for row in rows if row.id.startswith(prefix)]
        if self.has("lists the oldest page"):
            rows = rows[:_PAGE]
        by_reference = self.has("a list of references")
        listed = [(row.reference if by_reference else row.id, row.amount) for row in rows]
        return _EARLIER_ROWS + listed if by_reference else listed

    def _look_up(self, id_, is_first):
        if is_first and id_[:5] == self.prefix:
            self.on_look()
        if self.has("stray errors") and self._random.random() < 0.002:
            raise Unavailable("InternalError")
        rows = self.payments[id_].rows if id_ in self.payments else ()
        return [row.amount for row in rows if row.is_listed(0)]

    def _open_account(self, account, balance):
        self.openings[account] = balance

    def _add_up(self, rows):
        lag_s = 3 if self.has("balances that lag") else 0
        late_s = self.case.delay_s if self.has("a backlog of balances") else lag_s
        event_s = time.monotonic() - self._since_event_s()
        return sum(e.amount for e in rows if e.is_listed(late_s if e.from_s > event_s else lag_s))

    def _balance(self, account):
        held = sum(
            max(0, each.amount - each.used)
            for each in self.payments.values()
            if each.method == "authorise" and each.account == account and each.is_told_approved
        )
        balance = self.openings[account] - self._add_up(self._moves[account])
        return balance + self.wrong_accounts[account] - (held if self.has("holds") else 0)

    def _totals(self):
        net = self._add_up(self._rows)
        return {name: net + self.wrong_totals[name] for name in ("merchant", "processor")}

    # --- commands, which return an exit status ---

    @property
    def held_s(self):
        """The time from the fault to its repair, if there was one."""
        times_s = self._commands_s
        return times_s["repair"] - times_s["fail"] if "repair" in times_s else None

    def _since_s(self, command):
        return time.monotonic() - self._commands_s.get(command, math.inf)

    def _since_event_s(self):
        """Count from the first command, or from 5 s into a load without any."""
        if self.case.run in WITH_COMMANDS:
            return max(self._since_s("fail"), self._since_s("cutover"))
        return self._since_s("load") - 5

    def _list_outages(self):
        return [
            each
            for each in self.case.outages
            if 0 <= self._since_s(each.after) - each.delay_s < each.length_s
            and not (each.length_s == math.inf and "repair" in self._commands_s)
        ]

    def _note_command(self, name):
        self.on_command()
        self._commands_s[name] = time.monotonic()
        return 0

    def _healthy(self):
        outages = self._list_outages()
        for outage in outages:
            self.refusals[outage].append(time.monotonic())
        is_broken = "fail" in self._commands_s and "repair" not in self._commands_s
        is_busy = time.monotonic() - self._paid_s < 0.02
        return int(bool(outages) or is_broken or (is_busy and self.has("a check of lag")))

    def _fail(self):
        """Stall replication for three seconds, and then lose the primary."""
        stalled_s = time.monotonic()
        self._pause(3)
        for payment in self.payments.values():
            if payment.sent_s > stalled_s and self.has("replicates keys with a lag"):
                payment.keys.clear()
            if payment.sent_s > stalled_s + 2.5 and self.has("loses the last keys"):
                payment.keys.clear()
            if payment.sent_s > stalled_s and self.has("replicates bookings with a lag"):
                self._lose_rows(payment)
        return self._note_command("fail")

    def _repair(self):
        return self._note_command("repair")

    def _serves_new(self):
        return int("cutover" not in self._commands_s or "rollback" in self._commands_s)

    def _serves_old(self):
        return int(not self._serves_new())

    def _cutover(self):
        if self.has("has a cutover that does nothing"):
            return 0
        for payment in self.payments.values():
            if payment.method == "refund" and self.has("leaves the keys of refunds behind"):
                payment.keys.clear()
            if self.has("leaves every key behind"):
                payment.keys.clear()
            if payment.id[:5] != self.prefix and self.has("copies no earlier payments"):
                self.lost_earlier += payment.booked
                self._lose_rows(payment)
        if self.has("reuses references after a move"):
            self._numbers = itertools.count(1)
        return self._note_command("cutover")

    def _rollback(self):
        status = self._note_command("rollback")
        for row in self._stale_rows:
            row.until_s = math.inf
        return status

    def _lose_rows(self, payment):
        for row in payment.rows:
            row.until_s = time.monotonic()
