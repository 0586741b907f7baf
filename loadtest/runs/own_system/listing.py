"""Lists a run's charges until they have stopped changing, and adds them to its evidence.

A system may still be catching up when the load ends. One list could then lack payments that are
not lost, or duplicates that are on their way. So:

1. Lists are read `settle_s` apart until two in a row agree.
2. That list must also stay unchanged for `quiet_period_s` if it breaks the rule, or if an attempt
   went unanswered, because the system may still book that attempt.
3. A list that lacks payments may be cut at one page, and then proves nothing. It is cut if asking
   for a missing payment's own id finds it. If `charges` ignores its prefix, it is cut if it does
   not show new payments either.
4. If terminals retry, the last payments before each fault are then sent again, and the charges are
   listed once more. A standby that lacks their idempotency keys charges them twice. Only payments
   that the first list shows rightly are repeated, so no repeat can book a lost payment again.
5. If the list is right, the trial payment is looked for again. It stands for every payment from
   before the run, which a migration may have dropped.
"""

from __future__ import annotations

import hashlib
import heapq
import math
import time
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Final, Literal

from deploy.inputs.values import InputError
from loadtest.client import history_file
from loadtest.client.history import History, Result, ResultRecord
from loadtest.client.request import Type
from loadtest.client.system import Outcome, Payment
from loadtest.evidence.bundle import read_bookings
from loadtest.evidence.charges import (
    CHARGES,
    KINDS,
    LISTING,
    PREFIX_LENGTH,
    Balance,
    Booking,
    Charges,
    Checkpoint,
    Kind,
    Listing,
    list_balances,
    payment_id,
    terminal_number,
    terminal_of,
)
from loadtest.evidence.events import CheckFailed, EventLog, Healed, Injected, now_ms
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM
from loadtest.load.own_system.loader import UserCodeFailed
from loadtest.load.own_system.provoker import LOST
from loadtest.runs.own_system.jobs import sharing_start_up
from loadtest.runs.own_system.system import OwnSystem
from loadtest.runs.seal import write_json

TRIAL_LOST: Final = "the trial payment from before the drill has lost its right charge"

_MAX_FAILURES: Final = 3

_REPEATS_PER_FAULT: Final = 20
"""Keys that replicate late are missing for the last payments, and keys that do not for all."""

_Digest = tuple[int, int]
"""The number of a list's rows and the sum of their hashes, which ignore the order."""


@sharing_start_up()
def save_charges(
    system: OwnSystem,
    folder: Path,
    tag: str,
    log: EventLog,
    *,
    repeats: bool = False,
    checkpoints: Sequence[Checkpoint] = (),
    workers: int = 0,
) -> None:
    """Write the charges of the run with this `tag`, or why they are unknown. Raises `OSError`.

    With `repeats`, steps 4 and 5 are done too. `workers` is their number if any was remote.
    """
    if not system.file.can_list:
        skip_charges(folder, f"{system.file.path} has no method charges", log)
        return
    repairs_ms = [event.at_ms for event in log.events if isinstance(event, Healed)]
    since: Literal["load", "repair"] = "repair" if repairs_ms else "load"
    since_ms = max(repairs_ms, default=now_ms())
    log.note("listing the charges until two lists agree")
    try:
        reader = ChargeReader(
            system, history_file.scan(folder), tag[:PREFIX_LENGTH], folder / CHARGES
        )
        for checkpoint in checkpoints:
            reader.repeated |= checkpoint.repeated
        reader.read_until_settled()
        if workers and reader.is_wrong:
            _require_every_worker(reader.list_balances(), workers)
        if repeats:
            reader.repeat_across_faults(log, checkpoints[-1].commands if checkpoints else 0)
    except (InputError, history_file.HistoryError) as problem:
        (folder / CHARGES).unlink(missing_ok=True)
        skip_charges(folder, str(problem), log)
        return
    after_s = round((reader.read_at_ms - since_ms) / 1000, 1)
    listing = Listing(
        bookings=reader.digest[0],
        lists=reader.lists,
        after_s=after_s,
        since=since,
        repeated=reader.repeated,
        kinds=reader.kinds,
        unseen=reader.count_unseen(),
        checkpoints=tuple(checkpoints),
        strangers=system.strangers,
    )
    write_json(folder / LISTING, listing)
    log.note(f"listed {listing.bookings:,} bookings")
    has_commands = any(isinstance(event, Injected) for event in log.events)
    if repeats and has_commands and not reader.is_wrong and system.has_lost_trial():
        log.add(CheckFailed(TRIAL_LOST))


def _require_every_worker(balances: Iterable[Balance], workers: int) -> None:
    """Raise `InputError` if a worker's own settings may have sent its payments elsewhere."""
    missing: set[int] = set()
    listed: set[int] = set()
    for balance in balances:
        if balance.due:
            (listed if balance.booked else missing).add(terminal_of(balance.id) % workers)
    if absent := missing - listed:
        raise InputError(
            f"no payment of {len(absent)} of the {workers} workers is listed; check that their "
            "secrets and addresses lead to the same system and account as the master's"
        )


def list_again(
    system: OwnSystem, history: History, earlier: Listing, folder: Path, workers: int = 0
) -> Listing:
    """Do steps 1 to 3 for an earlier run, without sending anything. Raises `InputError`."""
    prefix = payment_id(history.intents[0].key)[:PREFIX_LENGTH]
    system.usual_strangers = 0 if earlier.unseen else earlier.strangers
    reader = ChargeReader(system, history, prefix, folder / CHARGES, earlier)
    reader.read_until_settled()
    # If the run has a list of its own, that has shown every worker's account to be right.
    if workers and reader.is_wrong and earlier.problem:
        _require_every_worker(reader.list_balances(), workers)
    return Listing(
        bookings=reader.digest[0],
        lists=reader.lists,
        since="run",
        repeated=earlier.repeated,
        kinds=reader.kinds,
        unseen=reader.count_unseen(),
        strangers=system.strangers,
    )


def skip_charges(folder: Path, problem: str, log: EventLog, *, repair_failed: bool = False) -> None:
    """Record why a run's charges are unknown."""
    write_json(folder / LISTING, Listing(problem=problem, repair_failed=repair_failed))
    log.note("the charges are unknown", problem)


class ChargeReader:
    """Reads lists into the file `out`. Its methods raise `InputError`.

    `earlier` is the run's own listing, if the run is over. No trial is sent then. `repeated` has
    the reference of each repeat, by its id.
    """

    def __init__(
        self,
        system: OwnSystem,
        history: History,
        prefix: str,
        out: Path,
        earlier: Listing | None = None,
    ) -> None:
        self._may_send = earlier is None
        self._system = system
        self._history = history
        self._prefix = prefix
        self._out = out
        self.digest: _Digest = (-1, 0)
        self.lists = 0
        self.read_at_ms = self._changed_at_ms = now_ms()
        self._is_repeat_unanswered = self.is_wrong = False
        self.repeated = dict(earlier.repeated) if earlier else {}
        self._waits_left_s = 0.0

    def read_until_settled(self) -> None:
        """Leave the list that the verdict uses in `out`."""
        # Each list takes its own time on top, because a large one is slow.
        self._waits_left_s = self._system.file.recover_s + 3 * self._system.quiet_period_s
        while True:
            if self._read_again() and self._is_final():
                return

    def repeat_across_faults(self, log: EventLog, checked: int) -> None:
        """Do step 4 for the commands after the first `checked`."""
        faults_ms = [event.at_ms for event in log.events if isinstance(event, Injected)]
        if not (payments := self.choose_repeats(faults_ms[checked:])):
            return
        log.note(f"sending {len(payments)} earlier payments again")
        first = self._out.read_bytes(), self.digest, self.read_at_ms, dict(self.repeated)
        is_first_wrong = self.is_wrong
        try:
            self.send_again(payments)
            self._read_after_repeats()
        except InputError as problem:
            if not is_first_wrong:
                raise
            log.note("keeping the first list, which already breaks the rule", str(problem))
            content, self.digest, self.read_at_ms, self.repeated = first
            self._out.write_bytes(content)

    def send_again(self, payments: list[Payment]) -> None:
        """Send each payment once more."""
        replies = self._system.send_again(payments)
        self._is_repeat_unanswered = Outcome.UNKNOWN in {each.outcome for each in replies.values()}
        self.repeated |= {
            id_: reply.reference if reply.outcome is Outcome.APPROVED else ""
            for id_, reply in replies.items()
        }

    def _read_after_repeats(self) -> None:
        self._changed_at_ms = now_ms()
        self._waits_left_s = math.inf
        # If an approved repeat has changed nothing by now, there is nothing to wait for.
        if self._is_repeat_unanswered or not (self._read_again() and self._read_again()):
            self.read_until_settled()

    @property
    def kinds(self) -> tuple[Kind, ...]:
        """What the run has sent."""
        types = {intent.request.type for intent in self._history.intents}
        return tuple(sorted(KINDS[each] for each in types if each in KINDS))

    def count_unseen(self) -> int:
        """Count the attempts whose charges a list of references cannot show."""
        system = self._system
        if not (system.lists_references and system.strangers > system.usual_strangers):
            return 0
        exchanges = (last.exchange for _, last in self._history.calls() if last and last.exchange)
        return self._is_repeat_unanswered + sum(exchange.unanswered for exchange in exchanges)

    def _list_references(self) -> Iterator[tuple[str, str]]:
        """Yield each reference with its payment's id, if the system may list references."""
        if self._may_send and not self._system.lists_references:  # the trial has shown it
            return
        yield from ((reference, id_) for id_, reference in self.repeated.items() if reference)
        # A later pair wins, and a capture may have its authorisation's reference.
        for is_authorisation in (True, False):
            for intent, last in self._history.calls():
                is_wanted = (intent.request.type == Type.AUTHORISE) == is_authorisation
                if is_wanted and last and last.exchange:
                    id_ = payment_id(
                        intent.request.original_key if intent.instead_of else intent.key
                    )
                    yield from ((reference, id_) for reference in last.exchange.references)

    def list_balances(self) -> Iterator[Balance]:
        """Compare the latest list with the history."""
        bookings = self._history.scratch.store(read_bookings(self._out), Booking)
        return list_balances(self._history, Charges(Listing(), bookings))

    def choose_repeats(self, faults_ms: list[float]) -> list[Payment]:
        """Return the last sales that were approved before each fault, and are rightly charged."""
        if not (faults_ms and self._system.file.sends_again):
            return []
        wrong = {balance.id for balance in self.list_balances() if balance.excess}
        approved = [
            (last.heard_ms, intent.request)
            for intent, last in self._history.customer_calls()
            if last and last.result is Result.OK and last.heard_ms < max(faults_ms)
            if intent.request.type == Type.SALE and payment_id(intent.key) not in wrong
        ]
        chosen = {}
        for fault_ms in faults_ms:
            earlier = (pair for pair in approved if pair[0] < fault_ms)
            for _, sale in heapq.nlargest(_REPEATS_PER_FAULT, earlier, key=itemgetter(0)):
                id_, terminal = payment_id(sale.key), terminal_number(sale.terminal)
                chosen[id_] = Payment(id_, sale.amount_minor, terminal, is_repeat=True)
        return list(chosen.values())

    def _is_final(self) -> bool:
        """Whether a list that has agreed with the previous one also passes steps 2 and 3."""
        self.is_wrong = False
        missing: dict[str, int] = {}
        for balance in self.list_balances():
            self.is_wrong |= balance.excess != 0
            if balance.excess < 0:
                missing[balance.id] = sum(balance.booked)
                if len(missing) > 2:  # a page is cut at one end or the other
                    del missing[sorted(missing)[1]]
        is_doubtful = self.is_wrong or self._is_repeat_unanswered
        if not (is_doubtful or any(map(_had_unanswered_attempt, self._history.heard))):
            return True
        # Asked first: if a payment has only now been booked, the full list changes too.
        found = [id_ for id_, net in missing.items() if self._is_listed_alone(id_, net)]
        while self._read_again():
            if self.read_at_ms - self._changed_at_ms >= 1000 * self._system.quiet_period_s:
                if missing:
                    self._require_whole_list(found)
                return True
        return False

    def _is_listed_alone(self, id_: str, net: int) -> bool:
        """Whether a payment has more booked when only its own id is asked for."""
        try:
            alone = self._system.read_net_charges(id_, len(self._history.intents))
        except InputError:  # it may accept only a run's prefix
            return False
        return abs(alone.get(id_, 0)) > abs(net)

    def _require_whole_list(self, found_alone: list[str]) -> None:
        """Raise if a list that lacks payments is shown to be cut short."""
        system = self._system
        if found_alone:
            id_ = found_alone[0]
            symptom = f"({self._prefix!r}) leaves out {id_}, although charges({id_!r}) lists it"
        # Twice, because a system that loses payments may lose the trial too.
        elif (
            self._may_send
            and system.ignores_prefix
            and all(system.omits_new_payment() for _ in range(2))
        ):
            symptom = " ignores its prefix, and lists no new payment"
        else:
            return
        raise InputError(f"{system.file.path}: charges{symptom}; does it stop after one page?")

    def read(self) -> None:
        """Read one list."""
        system, intents = self._system, self._history.intents
        for failures in range(1, _MAX_FAILURES + 1):
            self.read_at_ms = now_ms()
            ids = (payment_id(e.key) for e in intents if not (e.again or e.instead_of))
            references = self._list_references()
            try:
                system.write_charges(self._prefix, self._out, len(intents), references, ids)
                return
            except UserCodeFailed:  # a system that has just recovered may drop a connection
                if failures == _MAX_FAILURES:
                    raise
                time.sleep(system.settle_s)

    def _read_again(self) -> bool:
        """Wait, read a list, and return whether it agrees with the previous one."""
        if self._waits_left_s <= 0:
            raise InputError(
                f"the charges were still changing after {self.lists} lists; raise settle_s "
                f"or recover_s in {self._system.file.path}"
            )
        self._waits_left_s -= self._system.settle_s
        time.sleep(self._system.settle_s)
        self.read()
        self.lists += 1
        previous, self.digest = self.digest, _digest(self._out)
        if self.digest != previous:
            self._changed_at_ms = self.read_at_ms
        return self.digest == previous


def _had_unanswered_attempt(record: ResultRecord) -> bool:
    """Whether the system may still book an attempt. A reply that was withheld had arrived."""
    if record.exchange and record.exchange.unanswered:
        return True
    is_answered = record.result is Result.OK or record.code == DECLINED_BY_SYSTEM
    return not is_answered and record.detail != LOST.cause


def _digest(path: Path) -> _Digest:
    """Summarise a list, whatever the order of its rows."""
    rows = total = 0
    with path.open("rb") as lines:
        for line in lines:
            rows += 1
            total += int.from_bytes(hashlib.blake2b(line, digest_size=16).digest())
    return rows, total
