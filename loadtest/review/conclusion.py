"""The review's answer in three sentences: the choice, its condition, and what was not assessed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial, reduce

from deploy.bilingual import BilingualText
from loadtest.availability.assumptions import NETWORK_FAILOVER
from loadtest.availability.estimate import Estimate
from loadtest.evidence.ruling import Ruling
from loadtest.review import words
from loadtest.review.changes import list_candidates
from loadtest.review.cost_table import round_costs
from loadtest.review.decision import Decision
from loadtest.review.ranges import SensitivityCase
from loadtest.review.summary import Review
from loadtest.review.targets import TargetStatus
from loadtest.review.words import joined, text
from loadtest.review.yearly_cells import abbreviate_money, format_modelled_money, format_money


def conclusion(
    review: Review, estimates: Mapping[str, Estimate], decision: Decision
) -> list[BilingualText]:
    """Return the review's answer, in at most three sentences."""
    sentences = [_choice(review, decision)]
    if conditions := list(_conditions(review, estimates, decision)):
        sentences.append(text("sentence", reduce(partial(text, "two_clauses"), conditions)))
    if gaps := list(_gaps(review, decision)):
        sentences.append(text("not_assessed", joined(gaps)))
    return [BilingualText(en[0].upper() + en[1:], ja) for en, ja in sentences]


def subject(review: Review, decision: Decision) -> str:
    """Return what the conclusion is about: the design under review, unless another one wins."""
    chosen = decision.chosen or (review.design,)
    return review.design if review.design in chosen else chosen[0]


def tone(review: Review, decision: Decision) -> Ruling:
    """Return the colour of the conclusion: by the targets if there are any, else by the verdict."""
    design = decision.candidates[subject(review, decision)]
    if design.targets and not review.check_failed:
        met = Ruling.INCONCLUSIVE if review.missing else Ruling.PASS
        rulings = {TargetStatus.MET: met, TargetStatus.MISSED: Ruling.FAIL}
        return rulings.get(design.status, Ruling.INCONCLUSIVE)
    # A pass on distorted measurements must not look like a clean one.
    is_qualified = review.ruling is Ruling.PASS and any(words.problems(review))
    return Ruling.INCONCLUSIVE if is_qualified else review.ruling


def _describe(review: Review, decision: Decision, names: Sequence[str]) -> BilingualText:
    """Call designs by their servers, and add a name only where that is ambiguous."""
    plain = {
        name: words.describe_design(review.systems[name].topology)
        for name in list_candidates(review, decision.old_system)
    }
    plain[decision.old_system] = text("the_present_system")
    # A longer run of purchases is named only without a shorter one, which it includes.
    shortest = next((name for name in names if name in decision.partial_renewals), "")
    names = [name for name in names if name in plain]
    if shortest and decision.old_system not in names:
        plain[shortest] = text("present_with", _list_purchases(decision, shortest))
        names.insert(0, shortest)
    known = list(plain.values())
    shown = (text("because", plain[n], n) if known.count(plain[n]) > 1 else plain[n] for n in names)
    return reduce(partial(text, "either"), shown)


def _list_purchases(decision: Decision, name: str) -> BilingualText:
    changes = decision.candidates[name].purchases
    return joined(text("quoted", text(f"change_{change}")) for change in changes)


def _choice(review: Review, decision: Decision) -> BilingualText:
    """Say what to choose, with its price and gain, or else why there is no choice."""
    name = subject(review, decision)
    design = decision.candidates[name]
    called = _describe(review, decision, decision.chosen or [name])
    if not (decision.chosen or design.targets):
        return words.headline(review.systems[name], called)
    if not decision.chosen:
        if not (missed := design.list_targets(TargetStatus.MISSED)):
            return text("sentence", text("none_shown"))
        is_certain = all(
            each.status is TargetStatus.MISSED for each in decision.candidates.values()
        )
        verdict = text("none_meets" if is_certain else "none_shown")
        return text("misses", verdict, called, words.name_targets(missed))
    currency = decision.business.currency
    choice = text("choose", called)
    if called == text("the_present_system"):
        choice = text("keep")
    elif design.purchases:
        choice = text("buy_only", _list_purchases(decision, name))
    if design.targets:
        choice = text("for_targets", choice)
    if any(decision.candidates[each].cost.unpriced for each in decision.chosen):
        return text("sentence", choice)
    if not design.worth or (extra := design.worth.cost.yearly_yen) is None:
        return text("price_only", choice, format_money(design.cost.yearly_yen or 0, currency))
    price = text("to_approve" if extra >= 0 else "saves", format_money(abs(extra), currency))
    if costs := round_costs(decision, name):
        gain = _gain(costs.net_gain, abbreviate_money(abs(costs.net_gain), currency))
        return text("price_and_gain", choice, price, gain)
    return text("extra_price", choice, price)


def _gain(amount: float, shown: BilingualText) -> BilingualText:
    return text("gain" if amount >= 0 else "loss", shown)


def _conditions(
    review: Review, estimates: Mapping[str, Estimate], decision: Decision
) -> Iterator[BilingualText]:
    """Yield what would change the choice or reverse its gain, or else what matters most."""
    name = subject(review, decision)
    old = decision.old_system
    missed = decision.candidates[name].list_targets(TargetStatus.MISSED)
    if missed and all(key.endswith("_overlapping") for key in missed):
        yield text("only_overlapping_missed")
        return

    def assumption(key: str) -> BilingualText:
        compared = [estimates[each] for each in (name, old) if each in estimates]
        return words.describe_assumption(key, compared, estimates.values())

    def suppose(case: SensitivityCase) -> BilingualText:
        if case.input == NETWORK_FAILOVER:
            return text("if_failover" if case.factor else "if_no_failover")
        return text("if_doubled" if case.factor > 1 else "if_halved", assumption(case.input))

    found = decision.choice
    changing = None
    if found and not found.holds:
        changing = SensitivityCase(found.input, found.factor)
        other = text("none_meets")
        if found.becomes:
            other = text("choose", _describe(review, decision, found.becomes))
        yield text("then", suppose(changing), other)
    if decision.chosen and (worth := decision.candidates[name].worth) and worth.reversal:
        case, gain = worth.reversal
        condition = text("in_that_case") if case == changing else suppose(case)
        shown = format_modelled_money(abs(gain), decision.business.currency)
        yield text("reverses", condition, text("the_choice"), _gain(gain, shown))
    elif decision.largest_influence and not changing:
        if decision.chosen:
            yield text("holds")
        yield text("largest_influence", assumption(decision.largest_influence))


def _gaps(review: Review, decision: Decision) -> Iterator[BilingualText]:
    """Yield what the choice leaves open."""
    designs = [decision.candidates[name] for name in decision.chosen or [review.design]]
    keys = [key for design in designs for key in design.list_targets(TargetStatus.NOT_MEASURED)]
    if decision.targets.peak_per_s is None:
        keys.append("capacity")
    if any(design.purchases for design in designs) and decision.old_system not in decision.chosen:
        yield text("only_modelled")
    elif subject(review, decision) in review.estimated_columns:
        yield text("only_estimated")
    if keys:
        yield words.name_targets(dict.fromkeys(keys))
    if not decision.targets.overlapping_failures and designs[0].targets.keys() & {"rto", "rpo"}:
        yield text("two_failures")
    if any(design.cost.unpriced for design in designs):
        yield text("full_price")
