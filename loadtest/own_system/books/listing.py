"""Lists a run's charges until they have stopped changing, and adds them to its evidence.

A system may still be catching up when the load ends. One list could then lack payments that are
not lost, or duplicates that are on their way. So:

1. Lists are read `settle_s` apart until two in a row agree.
2. That list must also stay unchanged for `quiet_period_s` if it breaks the rule, or if an attempt
   went unanswered, because the system may still book that attempt.
3. A list that lacks payments may be cut at one page, and then proves nothing. It is cut if asking
   for a missing payment's own id finds it. If `charges` ignores its prefix, it is cut if a new
   payment does not make it longer.
4. In a drill, the approved payments are then sent again (`repeats`), and the charges are listed
   once more. A standby that lacks their idempotency keys charges them twice.
5. If the list is right, the trial payment is looked for again. It stands for every payment from
   before the run, which a migration may have dropped.
"""

from __future__ import annotations

import io
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from coordinator.runtime.garbage import tune_garbage_collector
from deploy.inputs.values import InputError
from kessai_client.system import Reply
from loadtest.client import history_file
from loadtest.client.history import History, Result, ResultRecord, list_types, once_per_history
from loadtest.client.request import Type
from loadtest.client.system import Outcome
from loadtest.evidence.accounts import READING, Opening, Reading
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
    Compared,
    Listing,
    payment_id,
    terminal_of,
    to_id,
)
from loadtest.evidence.events import CheckFailed, EventLog, Healed, Injected, now_ms
from loadtest.evidence.outcomes import DECLINED_BY_SYSTEM
from loadtest.evidence.references import find_shared_references
from loadtest.evidence.wrong_balances import add_up
from loadtest.load.plan import LoadPlan
from loadtest.own_system.books.jobs import sharing_start_up
from loadtest.own_system.books.repeats import choose_repeats
from loadtest.own_system.books.system import OwnSystem
from loadtest.own_system.sending.loader import UserCodeFailed
from loadtest.own_system.sending.provoker import LOST
from loadtest.own_system.sending.terminals import WORKERS_TRIAL_AMOUNTS
from loadtest.runs.seal import write_json

TRIAL_LOST: Final = "the trial payment from before the drill has lost its right charge"

_MAX_FAILURES: Final = 3

_Digest = tuple[int, int]
"""The number of a list's rows and the sum of their hashes, which ignore the order."""


@sharing_start_up()
def save_charges(
    system: OwnSystem,
    plan: LoadPlan,
    log: EventLog,
    *,
    repeats: bool = False,
    checkpoints: Sequence[Checkpoint] = (),
) -> History | None:
    """Write the charges of a plan's run, or why they are unknown. Raises `OSError`.

    With `repeats`, steps 4 and 5 are done too. Returns the run's history if there is a list.
    """
    folder = Path(plan.history).parent
    if not system.file.can_list:
        skip_charges(folder, f"{system.file.path} has no method charges", log)
        return None
    repairs_ms = [event.at_ms for event in log.events if isinstance(event, Healed)]
    since_ms = max(repairs_ms, default=now_ms())
    workers = plan.workers.count if plan.workers and plan.workers.remote else 0
    log.note("listing the charges until two lists agree")
    try:
        history = history_file.scan(folder)
        reader = ChargeReader(system, history, plan.tag[:PREFIX_LENGTH], folder / CHARGES)
        if checkpoints:
            reader.repeated |= checkpoints[-1].repeated
        reader.read_until_settled()
        if workers and reader.is_wrong:
            _require_every_worker(reader.compare().balances, workers)
        if repeats:
            reader.repeat_payments(plan, list_command_times(log, checkpoints), log.note)
    except (InputError, history_file.HistoryError) as problem:
        (folder / CHARGES).unlink(missing_ok=True)
        skip_charges(folder, str(problem), log)
        return None
    reader.save_reading(folder / READING, log.note)
    unknown = reader.count_unknown_charges(WORKERS_TRIAL_AMOUNTS if workers else ())
    listing = replace(
        reader.describe(),
        after_s=round((reader.read_at_ms - since_ms) / 1000, 1),
        since="repair" if repairs_ms else "load",
        unseen=reader.count_unanswered() if unknown else 0,
        unknown_charges=unknown,
        checkpoints=tuple(checkpoints),
    )
    write_json(folder / LISTING, listing)
    log.note(f"listed {listing.bookings:,} bookings")
    has_commands = any(isinstance(event, Injected) for event in log.events)
    if repeats and has_commands and not reader.is_wrong and system.has_lost_trial():
        log.add(CheckFailed(TRIAL_LOST))
    return history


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
    system: OwnSystem,
    history: History,
    earlier: Listing,
    folder: Path,
    workers: int = 0,
    *,
    resend: LoadPlan | None = None,
    say: Callable[[str], None] = lambda text: None,
) -> Listing:
    """Do steps 1 to 3 for an earlier run, and step 4 if it has a plan to `resend` with.

    Raises `InputError`.
    """
    prefix = payment_id(history.intents[0].key)[:PREFIX_LENGTH]
    reader = ChargeReader(system, history, prefix, folder / CHARGES, earlier)
    reader.read_until_settled()
    # If the run has a list of its own, that has shown every worker's account to be right.
    if workers and reader.is_wrong and earlier.problem:
        _require_every_worker(reader.compare().balances, workers)
    strangers = system.strangers
    if resend:
        if system.file.has_totals:
            system.bookkeeper.reopen_totals(add_up(history, reader.compare().balances).total.least)
            system.save_opening(folder)
        reader.repeat_payments(resend, [history.intents[0].written_ms], say)
        if not (reader.describe().confirmed or reader.is_wrong):
            raise InputError(_explain_no_repeat(system, reader.describe()))
    reader.save_reading(folder / READING, say)
    # The rows that have come since the run may be other runs', so only the run's own count holds.
    has_gained = system.strangers > (0 if earlier.unseen else earlier.strangers)
    return replace(
        reader.describe(),
        since="run",
        unseen=reader.count_unanswered() if has_gained else 0,
        unknown_charges=min(earlier.unknown_charges, reader.count_unknown_charges())
        + max(0, system.strangers - strangers),
    )


def _explain_no_repeat(system: OwnSystem, listing: Listing) -> str:
    if listing.repeatable:
        return (
            f"none of the {listing.repeatable:,} payments was approved when it was sent again, so "
            "no key was tested; none was charged again"
        )
    return f"there is nothing to send again: the terminals of {system.file.name} never retry a sale"


def list_command_times(log: EventLog, earlier: Sequence[Checkpoint]) -> list[float]:
    """Return when each command began, of those since the last of the `earlier` checkpoints."""
    commands_ms = [event.at_ms for event in log.events if isinstance(event, Injected)]
    if earlier and (commands_ms := commands_ms[earlier[-1].commands :]):
        commands_ms.append(earlier[-1].until_ms)  # the load was paused from then on
    return commands_ms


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
        self._repeats = Listing()  # only its fields about repeats
        self._waits_left_s = 0.0
        self._shared = find_shared_references(history, system.earlier_names)

    def read_until_settled(self) -> None:
        """Leave the list that the verdict uses in `out`."""
        # Each list takes its own time on top, because a large one is slow.
        self._waits_left_s = self._system.file.recover_s + 3 * self._system.quiet_period_s
        with tune_garbage_collector():
            while not (self._read_again() and self._confirm_list()):
                pass

    def describe(self) -> Listing:
        """Return what every listing records about the latest list."""
        return replace(
            self._repeats,
            bookings=self.digest[0],
            lists=self.lists,
            repeated=self.repeated,
            kinds=tuple(sorted(KINDS[each] for each in KINDS.keys() & list_types(self._history))),
            strangers=self._system.strangers,
            ignores_prefix=self._system.ignores_prefix,
            shared_references=self._shared.sales,
            shared_since_s=self._shared.since_s,
        )

    def repeat_payments(
        self, plan: LoadPlan, commands_ms: Sequence[float], say: Callable[[str], None]
    ) -> None:
        """Do step 4 for the commands that began at these times."""
        wrong = {balance.id for balance in self.compare().faults}
        chosen, repeatable = choose_repeats(self._history, self._system.file, wrong, commands_ms)
        if not chosen:
            return
        say(f"sending {len(chosen):,} of {repeatable:,} approved payments again")
        first = self._out.read_bytes(), self.digest, self.read_at_ms, dict(self.repeated)
        is_first_wrong = self.is_wrong
        try:
            self._note_replies(self._system.send_again(chosen, plan), repeatable)
            self._read_after_repeats()
        except InputError as problem:
            if not is_first_wrong:
                raise
            say(f"keeping the first list, which already breaks the rule: {problem}")
            content, self.digest, self.read_at_ms, self.repeated = first
            self._repeats = Listing()
            self._out.write_bytes(content)

    def _note_replies(self, replies: Mapping[str, Reply], repeatable: int) -> None:
        self._is_repeat_unanswered = Outcome.UNKNOWN in {each.outcome for each in replies.values()}
        approved = {id_ for id_, reply in replies.items() if reply.outcome is Outcome.APPROVED}
        for id_, reply in replies.items():
            self.repeated[id_] = reply.reference if id_ in approved else self.repeated.get(id_, "")
        unconfirmed = tuple(sorted(replies.keys() - approved))
        self._repeats = Listing(
            repeatable=repeatable, confirmed=len(approved), unconfirmed=unconfirmed
        )

    def _read_after_repeats(self) -> None:
        if not self._may_send:  # so no trial has measured by how much the books lag
            time.sleep(self._system.quiet_period_s)
        self._changed_at_ms = now_ms()
        self._waits_left_s = math.inf
        # If an approved repeat has changed nothing by now, there is nothing to wait for.
        if self._is_repeat_unanswered or not (self._read_again() and self._read_again()):
            self.read_until_settled()

    def save_reading(
        self, out: Path, say: Callable[[str], None], until_ms: float = math.inf
    ) -> None:
        """Write the balances and totals that go with the latest list, if the run has any."""
        opening = self._system.bookkeeper.opening
        if opening == Opening():
            return
        say("reading the balances and totals until they agree twice")
        spending = add_up(self._history, self.compare(self.repeated).balances, until_ms)

        def is_right(reading: Reading) -> bool:
            wrong = spending.list_wrong_balances(opening, reading)
            return not (wrong or spending.list_wrong_totals(opening, reading))

        write_json(out, self._system.bookkeeper.read_settled(is_right, self._system.pace))

    def count_unknown_charges(self, other_amounts: Iterable[int] = ()) -> int:
        """Count the new rows that name no payment, and may be a second charge for one."""
        if not self._system.strangers:
            return 0
        amounts = {intent.request.amount_minor for intent in self._history.intents}
        return self._system.count_new_strangers(amounts.difference(other_amounts))

    def count_unanswered(self) -> int:
        """Count the attempts whose charges a list of references cannot show."""
        if not self._system.lists_references:
            return 0
        exchanges = (last.exchange for _, last in self._history.calls() if last and last.exchange)
        return self._is_repeat_unanswered + sum(exchange.unanswered for exchange in exchanges)

    def _list_references(self) -> Iterator[tuple[str, str]]:
        """Yield each reference with its payment's id, if the system may list references."""
        if self._may_send and not self._system.lists_references:  # the trial has shown it
            return
        yield from ((reference, id_) for id_, reference in self.repeated.items() if reference)
        yield from ((reference, id_) for _, reference, id_ in _order_references(self._history))

    def compare(self, repeated: dict[str, str] | None = None) -> Compared:
        """Compare the latest list with the history, and with the references of any repeats."""
        bookings = self._history.scratch.store(read_bookings(self._out), Booking)
        return Charges(Listing(repeated=repeated or {}), bookings).compare(self._history)

    def _confirm_list(self) -> bool:
        """Wait out the quiet period if the list is in doubt. Return False if it then changes."""
        if self._system.lists_references and self._shared.sales:
            raise InputError(
                f"{self._system.file.path}: charges lists references, but {self._shared.describe()}"
                ". Their rows cannot be told apart, so list payment.id instead"
            )
        faults = self.compare().faults
        self.is_wrong = bool(faults)
        short = (each for each in faults if each.excess < 0)
        by_id = self._history.scratch.sort(short, Balance, attrgetter("id"))
        # A page is cut at one end or the other.
        missing = {each.id: sum(each.booked) for each in (*by_id[:1], *by_id[-1:])}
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
            and all(system.stays_at_one_page() for _ in range(2))
        ):
            symptom = " ignores its prefix, and a new payment does not make its list longer"
        else:
            return
        raise InputError(f"{system.file.path}: charges{symptom}; does it stop after one page?")

    def _read(self) -> None:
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
        self._read()
        self.lists += 1
        previous, self.digest = self.digest, _digest(self._out)
        if self.digest != previous:
            self._changed_at_ms = self.read_at_ms
        return self.digest == previous


@once_per_history
def _order_references(history: History) -> Sequence[tuple[bool, str, str]]:
    """Put authorisations first: a later pair wins, and a capture may have the same reference."""
    rows = (
        (intent.request.type != Type.AUTHORISE, reference, to_id(intent.request))
        for intent, last in history.calls()
        if last and last.exchange
        for reference in last.exchange.references
    )
    return history.scratch.sort(rows, tuple[bool, str, str], itemgetter(0))


def _had_unanswered_attempt(record: ResultRecord) -> bool:
    """Whether the system may still book an attempt. A reply that was withheld had arrived."""
    if record.exchange and record.exchange.unanswered:
        return True
    is_answered = record.result is Result.OK or record.code == DECLINED_BY_SYSTEM
    return not is_answered and record.detail != LOST.cause


def _digest(path: Path) -> _Digest:
    """Summarise a list, whatever the order of its rows."""
    rows = total = 0
    with path.open("rb") as file:
        while lines := file.readlines(io.DEFAULT_BUFFER_SIZE):
            rows += len(lines)
            total += sum(map(hash, lines))  # keyed, with 64 bits, and compared only in this process
    return rows, total
