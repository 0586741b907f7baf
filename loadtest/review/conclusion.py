"""The review's answer, in a few sentences."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.availability.estimate import Estimate
from loadtest.availability.labels import format_input, input_label
from loadtest.evidence.ruling import Ruling
from loadtest.review import words
from loadtest.review.changes import THIRD_NODE, Change
from loadtest.review.decision import Decision, is_peak_open
from loadtest.review.inheritance import with_inherited
from loadtest.review.scenarios import SCENARIOS
from loadtest.review.summary import Review
from loadtest.review.targets import TargetStatus, worst
from loadtest.review.words import joined, text
from loadtest.review.yearly_cells import format_modelled_money, format_money, format_time

_LITTLE_SHARE: Final = 0.25


def conclusion(
    review: Review, estimates: Mapping[str, Estimate], decision: Decision
) -> list[BilingualText]:
    """Return the review's answer in short paragraphs, of which the first is the most important."""
    design = review.systems[review.design]
    first = review.systems[review.columns[0]]
    answer = list(_target_sentences(review, decision))
    if not answer:
        answer.append(words.headline(design))
        if first is not design and first.unplanned and design.unplanned:
            answer.append(text("compared", first.name, first.tolerated, len(first.unplanned)))
    answer += _worth_sentences(review, decision)
    groups = [answer[:1], answer[1:], list(_certainty_sentences(review, estimates, decision))]
    for each in decision.changes:
        if each.change == THIRD_NODE:
            groups.append(list(_third_node_sentences(review, estimates, each)))
    limits = list(_not_tolerated(review, decision))
    judged = decision.designs[review.design].targets.keys()
    if not decision.targets.overlapping_failures and judged & {"rto", "rpo"}:
        limits.append(text("single_failures_only"))
    if decision.targets.peak_per_s is None:
        limits.append(text("no_peak", review.rate))
    return [words.paragraph(each) for each in (*groups, limits) if each]


def tone(review: Review, decision: Decision) -> Ruling:
    """Return the colour of the conclusion: by the targets if there are any, else by the verdict."""
    design = decision.designs[review.design]
    if design.targets and not review.check_failed:
        met = Ruling.INCONCLUSIVE if review.missing else Ruling.PASS
        # Red would contradict a first sentence that names another design as meeting the targets.
        has_alternative = any(e.status is TargetStatus.MET for e in decision.designs.values())
        missed = Ruling.INCONCLUSIVE if has_alternative else Ruling.FAIL
        rulings = {TargetStatus.MET: met, TargetStatus.MISSED: missed}
        return rulings.get(design.status, Ruling.INCONCLUSIVE)
    # A pass on distorted measurements must not look like a clean one.
    is_qualified = review.ruling is Ruling.PASS and any(words.problems(review))
    return Ruling.INCONCLUSIVE if is_qualified else review.ruling


def _target_sentences(review: Review, decision: Decision) -> Iterator[BilingualText]:
    """Yield which designs meet every target, which costs least, and where the others fail.

    The others are the design under review, and those that would have cost less.
    """
    design, designs = decision.designs[review.design], decision.designs
    if not design.targets:
        return
    open_keys = ("capacity",) if is_peak_open(designs) else ()
    judged = {
        name: {key: status for key, status in each.targets.items() if key not in open_keys}
        for name, each in designs.items()
    }
    costs = {n: e.cost for n, e in designs.items() if worst(judged[n].values()) is TargetStatus.MET}
    cheaper: list[str] = []
    if not costs:
        is_certain = all(each.status is TargetStatus.MISSED for each in designs.values())
        yield text("none_meets" if is_certain else "none_shown")
    else:
        yield text("meets_all_but_peak" if open_keys else "meets_all", joined(map(same, costs)))
        if not any(each.unpriced for each in costs.values()):
            yen = min(each.yearly_yen or 0 for each in costs.values())
            cheapest = [same(name) for name, each in costs.items() if (each.yearly_yen or 0) == yen]
            wording = "cheapest_tie" if len(cheapest) > 1 else "cheapest"
            money = format_money(yen, decision.business.currency)
            yield text(wording if len(costs) > 1 else "costs", joined(cheapest), money)
            cheaper = [other for other, e in designs.items() if (e.cost.yearly_yen or 0) < yen]
    for name in dict.fromkeys((review.design, *cheaper)):
        for status in (TargetStatus.MISSED, TargetStatus.NOT_MEASURED):
            statuses = judged[name] if costs else designs[name].targets
            keys = [key for key, each in statuses.items() if each is status]
            if not keys:
                continue
            if status is TargetStatus.MISSED and all(key.endswith("_overlapping") for key in keys):
                yield text("only_overlapping_missed", name)
            else:
                yield text(f"targets_{status}", name, joined(text(f"target_{key}") for key in keys))


def _worth_sentences(review: Review, decision: Decision) -> Iterator[BilingualText]:
    """Yield whether the best design is worth its price, once outages have a cost."""
    chosen = decision.recommendation.designs if decision.recommendation else ()
    name = chosen[0] if chosen else review.design
    is_best = bool(chosen) and not any(decision.designs[each].cost.unpriced for each in chosen)
    if is_best and decision.business.has_costs:
        yield text("best_with_outages", joined(map(same, chosen)))
    if (worth := decision.designs[name].worth) and worth.net_gain:
        gain = worth.net_gain.value
        money = format_modelled_money(abs(gain), decision.business.currency)
        yield text("net_gain_of" if gain >= 0 else "net_loss_of", name, money, decision.old_system)


def _certainty_sentences(
    review: Review, estimates: Mapping[str, Estimate], decision: Decision
) -> Iterator[BilingualText]:
    """Yield the assumption that matters most, and whether the choice holds across the ranges."""
    if key := decision.largest_influence:
        inputs = (estimates[e].inputs.get(key) for e in (review.design, decision.old_system) if e)
        values = sorted(each.value for each in inputs if each and not each.measured)
        shown = words.format_range([format_input(key, each) for each in values])
        yield text("largest_influence", input_label(key), shown)
    if (found := decision.recommendation) is None or not key:
        return
    if found.holds:
        is_open = any(e.status is TargetStatus.NOT_MEASURED for e in decision.designs.values())
        if found.designs or not is_open:  # else there is no conclusion yet that could hold
            yield text("holds" if found.designs else "none_holds")
        return
    factor = text("doubled" if found.factor > 1 else "halved")
    choice = (
        text("choice", joined(map(same, found.becomes))) if found.becomes else text("no_choice")
    )
    yield text("does_not_hold", input_label(found.input), factor, choice)


def _not_tolerated(review: Review, decision: Decision) -> Iterator[BilingualText]:
    """Yield the failures that the design does not tolerate, and whether no other design does."""
    failed = {
        name: [key for key, e in with_inherited(review, name).failures.items() if not e.tolerated]
        for name in decision.designs
    }
    own = failed.pop(review.design)
    shared = [key for key in own if failed and all(key in each for each in failed.values())]
    if others := [key for key in own if key not in shared]:
        yield text("not_tolerated", review.design, _name_scenarios(others))
    if shared:
        yield text("none_tolerates", _name_scenarios(shared))


def _name_scenarios(keys: Sequence[str]) -> BilingualText:
    """Quote the titles of scenarios, for use within a sentence."""
    titles = joined(text("quoted", SCENARIOS[key].title) for key in keys)
    return text("many_scenario" if len(keys) > 1 else "one_scenario", titles)


def _third_node_sentences(
    review: Review, estimates: Mapping[str, Estimate], change: Change
) -> Iterator[BilingualText]:
    """Yield whether the third node is needed, and what it saves.

    It buys little if no target needs it, and it saves under a quarter of the pair's downtime.
    """
    if change.needed_for:
        yield text("third_node_needed", joined(text(f"target_{key}") for key in change.needed_for))
    elif change.undetermined:
        return
    elif change.saved_downtime_s < _LITTLE_SHARE * estimates[change.without].downtime_s:
        yield text("third_node_buys_little")
    else:
        yield text("third_node_not_needed")
    alone_s = estimates[change.without].single_copy_s - estimates[review.design].single_copy_s
    times = (format_time(max(0, each)) for each in (change.saved_downtime_s, alone_s))
    yield text("third_node_saves", change.without, *times)
