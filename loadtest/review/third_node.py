"""Says what the third node adds to the choice, and whether that is worth its price."""

from collections.abc import Iterator
from itertools import takewhile

from deploy.bilingual import BilingualText, same
from loadtest.availability.labels import causes_label
from loadtest.review import words
from loadtest.review.combinations import THIRD_NODE, has_change
from loadtest.review.decision import Decision
from loadtest.review.words import text
from loadtest.review.worth import CostBenefit
from loadtest.review.yearly_cells import (
    format_gain,
    format_modelled_money,
    format_money,
    format_payments,
    format_time,
)


def explain(decision: Decision) -> Iterator[BilingualText]:
    """Yield a few sentences; none unless the third node is one of the possible purchases."""
    worth, currency = decision.third_node, decision.business.currency
    if worth is None:
        return
    base = name_subject(decision)
    if not worth.net_gain:
        # There is no verdict on its price, so quote its row in the table of changes.
        worth, base = decision.purchases[THIRD_NODE], _name_earlier_purchases(decision)
    price = worth.cost.yearly_yen
    targets = list(_relate_to_targets(decision, worth)) if decision.targets.is_set else []
    if worth.net_gain and price is not None:
        saved = worth.net_gain.value + price
        yield text(_judge(decision, worth))
        yield from targets  # before the sums, as a target can overrule them
        key = "third_costs_and_saves" if saved >= 0 else "third_costs_and_adds"
        value = format_modelled_money(abs(saved), currency)
        yield text(key, format_money(price, currency), value, _describe_effects(worth), base)
    elif price is not None:
        yield text("third_costs", format_money(price, currency), _describe_effects(worth), base)
        yield from targets
    else:
        yield text("third_gives", _describe_effects(worth), base)
        yield from targets
    if part := worth.largest_saving:
        yield text("largest_saving", causes_label(part.causes), format_time(part.downtime_s))
    if worth.is_measured and worth.reversal:
        case, gain = worth.reversal
        yield text(
            "reverses", words.suppose(case), text("the_third_node"), format_gain(gain, currency)
        )


def name_subject(decision: Decision) -> BilingualText:
    """Name the design in which the third node's price is judged."""
    return text("choice_above") if decision.chosen else same(decision.subject)


def differs_from_its_row(decision: Decision) -> bool:
    """Whether the summary gives other effects of the third node than the table of changes does."""
    worth = decision.third_node
    if not (worth and worth.net_gain):
        return False
    return _describe_effects(worth) != _describe_effects(decision.purchases[THIRD_NODE])


def _name_earlier_purchases(decision: Decision) -> BilingualText:
    """Name the system to which the table of changes adds the third node."""
    system = text("the_present_system" if decision.old_system else "bare")
    earlier = takewhile(lambda change: change != THIRD_NODE, decision.purchases)
    purchases = [text(f"a_{change}") for change in earlier]
    return text("system_with", system, words.listed(purchases)) if purchases else system


def _judge(decision: Decision, worth: CostBenefit) -> str:
    """Return the key of the sentence that says whether the third node pays."""
    assert worth.net_gain
    if not worth.is_measured:
        return "third_undetermined"
    if worth.net_gain.value <= 0:
        return "third_does_not_pay"
    return "third_would_pay" if _is_left_out(decision) else "third_pays"


def _describe_effects(worth: CostBenefit) -> BilingualText:
    """Name the yearly change in downtime, in reduced service and in lost payments."""
    saved_s, payments = worth.saved_downtime_s.value, worth.saved_payments.value
    effects = [
        text("less_downtime" if saved_s >= 0 else "more_downtime", format_time(abs(saved_s)))
    ]
    if round(reduced_s := worth.saved_reduced_service_s.value):
        key = "less_reduced_service" if reduced_s > 0 else "more_reduced_service"
        effects.append(text(key, format_time(abs(reduced_s))))
    if round(payments, 1):
        key = "fewer_lost" if payments > 0 else "more_lost"
        effects.append(text(key, format_payments(abs(payments))))
    return words.listed(effects)


def _relate_to_targets(decision: Decision, worth: CostBenefit) -> Iterator[BilingualText]:
    """Yield whether a target needs the third node, or else why the choice has it."""
    change = next(each for each in decision.changes if each.change == THIRD_NODE)
    gain = worth.net_gain.value if worth.net_gain else 0
    if change.needed_for:
        yield text("third_needed", words.name_targets(change.needed_for))
    elif change.undetermined:
        yield text("third_may_be_needed", words.name_targets(change.undetermined))
    elif decision.chosen and _has_third_node(decision, decision.subject) and gain:
        if worth.is_measured and decision.is_cheapest:
            yield text("third_cheapest" if gain < 0 else "third_for_gain")
    elif decision.chosen and not (gain > 0 and _is_left_out(decision)):
        yield text("third_not_needed")


def _is_left_out(decision: Decision) -> bool:
    """Whether there is a choice, and none of its candidates has the third node."""
    return bool(decision.chosen) and not any(_has_third_node(decision, n) for n in decision.chosen)


def _has_third_node(decision: Decision, name: str) -> bool:
    return has_change(decision.candidates[name].topology, THIRD_NODE)
