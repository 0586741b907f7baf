"""Compares a verdict with what really happened in the model.

1. If the model has a harm, or a flaw that the run claims to have checked, the verdict is not PASS.
2. If it has none, the verdict is not FAIL.
3. Each count equals the model's.
4. Only `retries` gives advice, which names a flaw that the model has. A classic flaw gets its
   advice if it strikes most of its row.
5. The result warns of errors that never end, and of no others.
6. A drill misses the default limit on errors if, and only if, more than 1% of the model's payments
   were reversed, timed out or refused unasked. The others hold for the rest of its checks.
"""

from collections import Counter, defaultdict

from tests.loadtest.own_system.truth.cases import (
    DEADLINE_S,
    ERROR_PERCENT,
    FLAWS,
    LIMIT_S,
    OBSTACLES,
    RUNS,
    TIMEOUT_S,
    WITH_COMMANDS,
)

_NO_KEYS = {"has no keys", "keeps keys in one server's memory"}
_EXPIRING = {"lets keys expire", "has only a lock that expires"}
_KEY_RACE = {"checks a key before it stores it"}

# The flaws for which each advice is right, by the `cause` of a situation or a loss.
_CLASSIC_ADVICE = {
    "same-amount": {"takes the amount for a key"},
    "lost-reply": _NO_KEYS,
    "overlapping-retry": _KEY_RACE,
    "late-retry": _EXPIRING,
    "repeated-reversal": {"reverses twice"},
    "overtaking-reversal": {"forgets an early reversal"},
    "sales-in-turn": {"ignores the balance"},
    "sales-at-once": {"spends without a lock"},
    "lost-refund-reply": {"has no keys for refunds"},
    "refunds-in-turn": {"checks each refund alone"},
    "refunds-at-once": {"refunds without a lock"},
    "captures-at-once": {"captures without a lock"},
}
_OTHER_ADVICE = {
    "ordinary": {name for name, flaw in FLAWS.items() if flaw.runs == RUNS and not flaw.policy},
    "lost-refund-reply": _NO_KEYS,
    "lost-capture-reply": _NO_KEYS,
    "overlapping-refund-retry": _KEY_RACE,
    "overlapping-capture-retry": _KEY_RACE,
    "declined-retry": {"declines a known id"},
}


def _states(result, words):
    """Whether the result lists something with these words as not checked."""
    return any(words in claim["text"] for claim in result["claims"] if not claim["is_checked"])


def rule_without_error_limit(result):
    """Return what the other checks rule, so that a miss of that limit hides no wrong pass."""
    statuses = {(check["metric"], check["status"]) for check in result.get("measured_checks", ())}
    if ("error_percent", "missed") not in statuses:
        return result["ruling"]
    others = {status for metric, status in statuses if metric != "error_percent"}
    if "missed" in others:
        return "fail"
    return "pass" if others == {"met"} else "inconclusive"


class Judge:
    """Watches a model during a run."""

    def __init__(self, model):
        self._model = model
        self._case = model.case
        self._latest = {}
        self._earlier = {}
        model.on_look = self._note_harms
        model.on_command = self._keep_harms

    @property
    def _payments(self):
        model = self._model
        return [each for each in model.payments.values() if each.id[:5] == model.prefix]

    @property
    def _pending(self):
        """The payments that are still being retried."""
        return {e.id for e in self._payments if not (e.is_answered or e.is_abandoned)}

    def _note_harms(self):
        self._latest = self._find_harms()

    def _keep_harms(self):
        """A rollback may undo them, but the customers have met them."""
        self._earlier = self._latest

    def _find_harms(self):
        """Return who is harmed now, by the name of the checker that must count them."""
        harms = defaultdict(set)
        followed, spent = Counter(), Counter()
        for each in self._payments:
            kind, sign = ("refund", -1) if each.method == "refund" else ("charge", 1)
            is_approved_twice = each.is_told_approved and len(each.references_told) > 1
            if excess := sign * (each.booked - each.due) or is_approved_twice:
                harms[f"{'extra' if excess > 0 else 'missing'}_{kind}"].add(each.id)
            if each.is_repeat_declined and each.due:
                harms["declined_repeat"].add(each.id)
            spent[each.account] += min(each.booked, each.due)
            if each.original:
                followed[each.original] += sign * each.booked
                if followed[each.original] > each.original.amount:
                    harms[f"excess_{each.method}"].add(each.original.id)
        model = self._model
        harms["overdraft"] = {name for name, had in model.openings.items() if spent[name] > had}
        harms["wrong_balance"] = {name for name, error in model.wrong_accounts.items() if error}
        harms["wrong_total"] = {name for name, error in model.wrong_totals.items() if error}
        if model.lost_earlier and model.has("totals"):
            harms["wrong_total"] = {"merchant", "processor"}
        return harms

    def _count_harms(self):
        names = self._earlier.keys() | self._latest.keys()
        return +Counter(
            {e: len({*self._earlier.get(e, ()), *self._latest.get(e, ())}) for e in names}
        )

    @property
    def is_sound(self):
        return not (self._case.flaws or self._has_long_outage)

    @property
    def _has_long_outage(self):
        return any(outage.length_s > LIMIT_S for outage in self._case.outages)

    def list_violations(self, result):
        case, ruling, harms = self._case, result["ruling"], self._count_harms()
        if case.run in WITH_COMMANDS:
            ruling = rule_without_error_limit(result)
            yield from (f"6: {each}" for each in self._list_wrong_error_checks(result))
        if ruling == "pass":
            yield from (f"1: passed with {count} {name}" for name, count in harms.items())
            yield from (f"1: passed, but it {flaw}" for flaw in self._list_claimed_flaws(result))
            yield from (f"1: passed with {each}" for each in self._list_claimed_outages(result))
        # An obstacle does harm if it answers the retry of a lost reply, which then never ends.
        is_stuck = case.flaws and self._pending
        if ruling == "fail" and not (
            case.flaws & FLAWS.keys() or self._has_long_outage or is_stuck
        ):
            yield "2: failed without a flaw"
        if self.is_sound and harms:
            yield f"the model is wrong: it is sound, but has {harms}"
        yield from (f"3: {each}" for each in self._list_wrong_counts(result, harms))
        yield from (f"4: {each}" for each in self._list_wrong_advice(result))
        is_warned = any("still failed" in warning for warning in result["warnings"])
        if ruling == "pass" and is_warned != case.has("errors that never end"):
            yield f"5: the warnings are {result['warnings']}"

    def _count_errors(self, deadline_s):
        """Count the payments to which a drill's default limit applies."""
        count = 0
        for each in self._payments:
            if self._case.policy == "give up" and not each.original:
                continue  # it can only be refused, which has its own limit; a follow-up is retried
            has_timed_out = each.is_abandoned or each.answered_s - each.sent_s > deadline_s
            is_refused = not each.is_told_approved
            count += has_timed_out or (is_refused and not self._case.allows_refusals)
        return count

    def _list_wrong_error_checks(self, result):
        if self._case.script or not result.get("figures"):
            return
        (check,) = (e for e in result["measured_checks"] if e["metric"] == "error_percent")
        # An attempt that is under way at the deadline may still be answered.
        least = self._count_errors(DEADLINE_S + TIMEOUT_S)
        most = self._count_errors(DEADLINE_S - TIMEOUT_S)
        counted = round(check["value"] * result["figures"]["slots"] / 100)
        if not least <= counted <= most:
            yield f"it counts {counted} errors, and the model {least} to {most}"
        if (check["status"] == "met") != (100 * counted <= ERROR_PERCENT * len(self._payments)):
            yield f"{counted} errors in {len(self._payments)} payments are {check['status']}"

    def _list_wrong_advice(self, result):
        flaws = self._case.flaws
        rows = result.get("ordinary"), *result.get("situations", ()), *result["losses"]
        advised = {each["cause"] for each in rows if each}
        for cause in filter(None, advised):
            if flaws.isdisjoint({*_CLASSIC_ADVICE.get(cause, ()), *_OTHER_ADVICE.get(cause, ())}):
                yield f"the advice for {cause} names no flaw of the model"
        if self._case.run == "retries" and result["ruling"] == "fail" and len(flaws) == 1:
            mostly_wrong = {
                e["situation"] for e in result["situations"] if e["wrong"] > e["ran"] / 2
            }
            for cause, classic in _CLASSIC_ADVICE.items():
                if flaws & classic and cause in mostly_wrong - advised:
                    yield f"the advice for {cause} is missing"

    def _list_wrong_counts(self, result, harms):
        has_wrong_charges = any(name.startswith(("extra", "missing")) for name in harms)
        has_unknown_rows = self._case.has("doubles bookings under new references") or (
            result["listing"]["unknown_charges"] > 0
        )
        # A payment that is still being retried at the end is an unknown outcome, and fails as one.
        pending = self._pending
        if len(pending) != (result.get("figures") or {}).get("unknown_at_end"):
            pending = set()
        for finding in result["findings"]:
            name, count = finding["checker"], finding["affected"]
            is_right = count == harms[name] or finding["verdict"] == "unknown"
            is_right |= count == harms[name] - len(pending.intersection(self._latest.get(name, ())))
            if name.startswith("wrong") and has_wrong_charges:
                # A wrong charge may hide an error in a sum. An unknown row shows only there.
                is_right |= count < harms[name] or has_unknown_rows
            elif has_unknown_rows:
                is_right |= 0 < count < harms[name]
            if not is_right:
                yield f"{name} counts {count}, and the model {harms[name]}"
        if impact := result.get("impact"):
            refused = sum(not each.is_told_approved for each in self._payments) - len(pending)
            for name, count in {"customers": len(self._payments), "turned_away": refused}.items():
                if impact[name] != count:
                    yield f"{name} is {impact[name]}, and in the model {count}"

    def _list_claimed_flaws(self, result):
        """A case has only flaws that its run is meant to find, but one thread causes no race."""
        flaws = self._case.flaws & (FLAWS | OBSTACLES).keys()
        if self._case.client == "one thread" and _states(result, "races"):
            flaws -= {"loses updates of a balance"}
        if _states(result, "verify latest"):  # one that had come by the last list is a harm
            flaws -= {"doubles bookings later"}
        return sorted(flaws)

    def _list_claimed_outages(self, result):
        """Yield those that payments or health checks met for longer than the limit."""
        for outage, times_s in self._model.refusals.items():
            is_too_small = self._case.policy != "retry" and any(
                outage.share < result["impact"]["smallest_share"] and "%" in claim["text"]
                for claim in result["claims"]
                if claim["topic"] == "outages" and not claim["is_checked"]
            )
            warm_s = self._payments[result["impact"]["in_warm_up"]].sent_s
            if times_s[-1] - max(times_s[0], warm_s) > self._case.limit_s + 1 and not is_too_small:
                yield outage
