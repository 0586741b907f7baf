"""Turns a seed into a payment system, its terminals, its outages and a run."""

import random
from dataclasses import dataclass, field
from typing import NamedTuple

LIMIT_S = 5
TIMEOUT_S = 2
DEADLINE_S = 10
ERROR_PERCENT = 1  # the default limit
RECOVER_S = 60  # the default

RUNS = ("retries", "load", "fault", "cutover", "rollback", "later listing")
WITH_COMMANDS = ("fault", "cutover", "rollback")
_OPERATIONS = ("cutover", "rollback")
_RETRIES = ("retries",)


class Flaw(NamedTuple):
    """`runs` must find the flaw, given the terminals' `policy` and what the file `needs`."""

    runs: tuple[str, ...] = RUNS
    policy: str = ""
    needs: str = ""


FLAWS = {
    "has no keys": Flaw(policy="retry"),
    "checks a key before it stores it": Flaw(_RETRIES, "retry"),
    "has only a lock that expires": Flaw(_RETRIES, "retry"),
    "keeps keys in one server's memory": Flaw(("retries", *WITH_COMMANDS), "retry"),
    "lets keys expire": Flaw(("retries", "later listing"), "retry"),
    "takes the amount for a key": Flaw(_RETRIES),
    "replicates keys with a lag": Flaw(("fault",), "retry"),
    "leaves the keys of refunds behind": Flaw(_OPERATIONS, needs="refunds"),
    "has no keys for refunds": Flaw(("retries", *WITH_COMMANDS), needs="refunds"),
    "checks each refund alone": Flaw(_RETRIES, needs="refunds"),
    "refunds without a lock": Flaw(_RETRIES, needs="refunds"),
    "captures without a lock": Flaw(_RETRIES, needs="captures"),
    "forgets an early reversal": Flaw(_RETRIES, "reverse"),
    "reverses twice": Flaw(_RETRIES, "reverse"),
    "loses bookings": Flaw(),
    "doubles bookings": Flaw(),
    "doubles bookings later": Flaw(),
    "doubles bookings under new references": Flaw(needs="a list of references"),
    "rounds amounts": Flaw(),
    "shares a buffer between payments": Flaw(),
    "declines after the charge": Flaw(),
    "replicates bookings with a lag": Flaw(("fault",)),
    "pays into the old database": Flaw(_OPERATIONS),
    "copies no earlier payments": Flaw(_OPERATIONS),
    "loses bookings after a minute": Flaw(("later listing",)),
    "ignores the balance": Flaw(_RETRIES, needs="accounts"),
    "spends without a lock": Flaw(_RETRIES, needs="accounts"),
    "loses updates of a balance": Flaw(needs="accounts"),
    "credits a retry again": Flaw(("retries", "load", *WITH_COMMANDS), "retry", "totals"),
    "charges again downstream": Flaw(("retries", "load", *WITH_COMMANDS), needs="totals"),
    "leaves every key behind": Flaw(_OPERATIONS, "retry", "a backlog"),
    "loses the last keys": Flaw(("fault",), "retry", "batches"),
    "books a retry under a new reference": Flaw(policy="retry", needs="a list of references"),
    "declines a known id": Flaw(policy="retry"),
    "declines ids from before the cutover": Flaw(_OPERATIONS, "retry"),
    "acknowledges before it commits": Flaw(WITH_COMMANDS, needs="redeliveries"),
}

OBSTACLES = {
    "lists the oldest page": Flaw(("retries", "load", *WITH_COMMANDS)),
    "lists the newest page": Flaw(("retries", "load", *WITH_COMMANDS)),
    "reuses references after a move": Flaw(_OPERATIONS, needs="a list of references"),
    "answers a known id with 409": Flaw(policy="retry"),
    "fails on ids from before the cutover": Flaw(_OPERATIONS, "retry"),
    "has a cutover that does nothing": Flaw(_OPERATIONS),
}
"""These harm nobody here, but leave the run without evidence. It must be INCONCLUSIVE."""

_TRAITS = {
    "refunds": 0.4,
    "captures": 0.25,
    "accounts": 0.35,
    "totals": 0.3,
    "preparation": 0.15,
    "references": 0.3,
    "a list of references": 0.1,
    "look_up": 0.1,
    "a list that lags": 0.25,
    "balances that lag": 0.4,
    "holds": 0.5,
    "409 in flight": 0.3,
    "429": 0.15,
    "stray errors": 0.25,
    "stray lost replies": 0.15,
    "declines": 0.3,
    "a check of lag": 0.15,
}
"""What a sound system or its file may have, and how likely that is."""

_DELAYS = {
    "a backlog": 0.15,
    "batches": 0.1,
    "redeliveries": 0.2,
    "a backlog of balances": 0.2,
    "leases": 0.2,
    "errors that never end": 0.1,
}
"""The same for what begins with the first command, or else during the load. A backlog, a batch, a
redelivery and a lease each take the case's `delay_s`."""


class Outage(NamedTuple):
    """It begins `delay_s` after the command `after`, and strikes a `share` of the payments.

    One of infinite length ends with the repair.
    """

    after: str
    delay_s: float
    length_s: float
    share: float
    symptom: str


@dataclass
class Case:
    seed: int
    run: str
    policy: str = "retry"
    client: str = "blocking"
    reply_s: float = 0.02
    delay_s: float = 5.0
    lag_s: float = 0.8  # of "a list that lags"
    flaws: set[str] = field(default_factory=set)
    traits: set[str] = field(default_factory=set)
    outages: list[Outage] = field(default_factory=list)
    script: str = ""  # a drill's steps and thresholds, in place of the usual ones

    @property
    def has_references(self):
        return self.has("references") or self.has("a list of references")

    @property
    def allows_refusals(self):
        """Whether its drill has a limit of its own for them."""
        return self.has("declines") or self.policy == "give up"

    @property
    def limit_s(self):
        """The downtime that its drill allows."""
        return RECOVER_S if self.has("leases") else LIMIT_S

    def has(self, name):
        assert any(name in table for table in (FLAWS, OBSTACLES, _TRAITS, _DELAYS)), name
        return name in self.flaws or name in self.traits


def draw_case(seed):
    """Half of the seeds are sound. The others take the flaws in turn, or have a long outage."""
    draw = random.Random(seed)
    faults = [*(FLAWS | OBSTACLES).items(), *[("", Flaw(WITH_COMMANDS))] * 8]
    name, flaw = faults[seed // 2 % len(faults)] if seed % 2 else ("", Flaw())
    run = draw.choice(flaw.runs)
    # Terminals that give up always fail `retries`, which `test_situations.py` shows.
    policies = ["retry", "retry", "reverse"] + ["give up"] * (run != "retries")
    case = Case(seed, run, flaw.policy or draw.choice(policies))
    case.client = draw.choices(["blocking", "asynchronous", "one thread"], [10, 8, 1])[0]
    case.reply_s = 0.002 if case.client == "one thread" else draw.choice([0.002, 0.02, 0.1])
    case.traits = {trait for trait, chance in _TRAITS.items() if draw.random() < chance}
    case.traits |= {flaw.needs} - {""}
    case.flaws = {name} - {""}
    if name in FLAWS and draw.random() < 0.2:
        case.flaws.add(draw.choice([other for other in FLAWS if _suits(FLAWS[other], case)]))
    if name in OBSTACLES or case.has("a list of references"):
        case.traits.discard("look_up")
    if case.policy == "give up":  # whose customer is charged for every lost reply
        case.traits.discard("stray lost replies")
    if run in WITH_COMMANDS:
        case.outages = _draw_outages(draw, case, is_long=bool(seed % 2) and not name)
    _draw_delays(draw, case)
    return case


def _draw_delays(draw, case):
    """Keep within the limits that the user has given, and use nearly all of them."""
    case.delay_s = draw.uniform(1, RECOVER_S - 3)
    if draw.random() < 0.3:
        case.lag_s = draw.uniform(1, RECOVER_S - 3)
    traits = {trait for trait, chance in _DELAYS.items() if draw.random() < chance}
    has_long_outage = any(outage.length_s > LIMIT_S for outage in case.outages)
    if case.run not in WITH_COMMANDS or case.policy != "retry" or has_long_outage:
        traits -= {"leases", "errors that never end"}
    case.traits |= traits


def _suits(flaw, case):
    has_needs = flaw.needs in ("", *case.traits)
    return case.run in flaw.runs and flaw.policy in ("", case.policy) and has_needs


def _draw_outages(draw, case, *, is_long):
    """Return one or two. They are far enough apart to count as two, and far from the limit."""
    first = "fail" if case.run == "fault" else "cutover"
    last = {"fault": "repair"}.get(case.run, case.run)
    symptoms = ["refuses", "hangs"] + ["loses replies"] * (case.policy != "give up")
    times = [(first, 0.0)]
    if last != first and draw.random() < 0.5:
        times.append((last, draw.uniform(0, 2)))
    outages = [
        Outage(*time, draw.uniform(0.2, 1.5), draw.choice([1, 1, 1 / 4]), draw.choice(symptoms))
        for time in times
    ]
    if is_long:
        times = [("load", 4.0), (first, 0.0), (first, 0.0), (last, draw.uniform(0, 12))]
        share = draw.choice([1, 1, 1 / 2, 1 / 16])
        outages[-1] = Outage(*draw.choice(times), draw.uniform(9, 14), share, draw.choice(symptoms))
    return outages
