"""The sentences with which docs/results.md answers what the renewal buys, and what it costs.

The manual is in English only. Every claim is computed from a review, so a sentence changes or
disappears with its figures. Each public function returns paragraphs of Markdown.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from deploy.bilingual import same
from loadtest.availability.assumptions import Assumptions
from loadtest.availability.estimate import Estimate
from loadtest.client.services import OFFERED
from loadtest.drills.faults.machine import SlowDisk
from loadtest.reports.markdown import markdown
from loadtest.review import modelled, scenarios, third_node, words
from loadtest.review.candidates import systems_without
from loadtest.review.change_table import name_items
from loadtest.review.combinations import AUTOMATIC_FAILOVER, SECOND_SWITCH, STANDBY, THIRD_NODE
from loadtest.review.comparisons import NEW, Comparison, describe_outcome, quote_titles
from loadtest.review.completion import list_donors, with_borrowed
from loadtest.review.costs import count_items
from loadtest.review.decision import Decision, decide
from loadtest.review.scenarios import SCENARIOS, Scenario
from loadtest.review.summary import NOISE_MS, Benefit, Outcome, Review, System, benefit
from loadtest.review.words import text
from loadtest.review.worth import CostBenefit
from loadtest.review.yearly_cells import format_time

_NETWORK_FAILURES: Final = (scenarios.SWITCH, scenarios.LOSSY_SWITCH, scenarios.STANDBY)
_SERVER_FAILURES: Final = tuple(
    each
    for each in scenarios.FAILURES
    if each.faults[-1].target in ("leader", "follower") and not each.planned
)
_SITE_FAILURES: Final = tuple(
    each
    for each in scenarios.FAILURES
    if each not in (*_NETWORK_FAILURES, *_SERVER_FAILURES) and not each.planned
)
_UNCLEAR: Final = (Benefit.NOTHING, Benefit.FASTER_ONCE, Benefit.SLOWER_ONCE)
_CHANGE_NAMES: Final = {
    THIRD_NODE: "a third server",
    STANDBY: "an identical standby with synchronous replication",
    SECOND_SWITCH: "a second switch",
    AUTOMATIC_FAILOVER: "automatic failover",
}
_ASSUMED: Final = {SECOND_SWITCH: "the second switch", AUTOMATIC_FAILOVER: "automatic failover"}
"""The changes that the renewal's public notice does not name (docs/results.md)."""


@dataclass(frozen=True, slots=True)
class Findings:
    """A review, with the yearly estimates and the decision that follow from it."""

    review: Review
    estimates: Mapping[str, Estimate]
    decision: Decision

    @classmethod
    def of(cls, review: Review, assumptions: Assumptions) -> Findings:
        """Estimate and judge a review's designs."""
        estimates = modelled.estimates(review, assumptions)
        return cls(review, estimates, decide(review, estimates, assumptions))

    @property
    def renewal(self) -> Comparison:
        """The new design against the old one."""
        return Comparison.of(self.review, self.decision.old_system)

    def has_yearly_figures(self, *names: str) -> bool:
        """Whether the review is complete, and the yearly model fits these systems."""
        return not self.review.missing and all(self.estimates[name].usable for name in names)


def summarise_renewal(findings: Findings) -> list[str]:
    """Give the conclusion: what each design tolerates, what the third node buys, and the price."""
    renewal, decision = findings.renewal, findings.decision
    new, old = renewal.new, renewal.other
    answer = [f"**{words.headline(new, NEW).en}**"]
    names = [f"The new design is `{new.name}`, with {words.count_servers(new.topology).en}."]
    price = [renewal.compare_latency(), renewal.compare_capacity()]
    exceptions = []
    if missed := [key for key, outcome in new.unplanned.items() if not outcome.tolerated]:
        exceptions = [
            f"The new design [does not tolerate](#what-the-new-design-does-not-survive) "
            f"{quote_titles(missed)}."
        ]
    yearly = []
    if old:
        if old.unplanned:
            answer.append(f"The old design recovers from {old.tolerated} of {len(old.unplanned)}.")
        names.append(
            f"The old design is `{old.name}`, with {words.count_servers(old.topology).en}."
        )
        price.insert(0, _state_price(decision.designs[new.name].worth, "The renewal's price"))
        if count_items(new.topology)["witness"] and count_items(old.topology)["witness"]:
            price.insert(1, "Add a witness in a third location, unless you have one.")
        if findings.has_yearly_figures(new.name, old.name):
            after, before = (format_time(findings.estimates[e.name].downtime_s) for e in (new, old))
            yearly.append(
                f"With assumed failure rates, the [yearly model](availability.md) gives the new "
                f"design {after} of downtime a year, and the old design {before}."
            )
            if unavoidable_s := findings.estimates[new.name].unavoidable_s:
                yearly.append(
                    f"Of the new design's {after}, {format_time(unavoidable_s)} are assumed "
                    "software faults, operator errors and planned stops, which no design avoids."
                )
            if key := decision.largest_influence:
                compared = [findings.estimates[each.name] for each in (new, old)]
                assumption = words.describe_assumption(key, compared, findings.estimates.values())
                yearly.append(words.capitalise(text("saving_depends_on", assumption)).en)
    return _join(
        [*answer, *exceptions], names, list(_summarise_third_node(findings)), price, yearly
    )


def _summarise_third_node(findings: Findings) -> Iterator[str]:
    """Yield what the third node buys against a pair of nodes, and then what it does not."""
    name = systems_without(findings.review).get(THIRD_NODE)
    if not name:
        return
    new, pair = findings.renewal.new, with_borrowed(findings.review, name)
    benefits = _compare_failures(new, pair)
    if not benefits:
        return
    better = [key for key, found in benefits.items() if found not in (*_UNCLEAR, Benefit.WORSE)]
    yield (
        f"**Against a pair of nodes per site, [the third node](#what-the-third-node-buys) helps in "
        f"{len(better)} of {len(benefits)} failures.**"
    )

    def measure_saving_ms(key: str) -> float:
        return (
            pair.failures[key].before_repair_ms.median - new.failures[key].before_repair_ms.median
        )

    if better and measure_saving_ms(best := max(better, key=measure_saving_ms)) > NOISE_MS:
        yield (
            f"It saves the most time in {quote_titles([best])}, where the new design "
            f"{describe_outcome(new.failures[best])}, "
            f"and the pair {describe_outcome(pair.failures[best])}."
        )
    if pair.topology.copies_min == 1 and new.topology.copies_min > 1:
        yield "The new design also never approves a payment on a single disk, as that pair may."
    if harmed := [key for key, found in benefits.items() if found is Benefit.WORSE]:
        yield f"The third node does harm in {quote_titles(harmed)}."
    ours, theirs = (sum(each.failures[key].tolerated for key in benefits) for each in (new, pair))
    if ours == theirs:
        yield "The third node does not raise the number of failures that are tolerated."
    else:
        yield f"With the third node, {ours} failures are tolerated instead of {theirs}."
    site_losses = [found for key, found in benefits.items() if SCENARIOS[key].loses_site]
    if site_losses and all(found in _UNCLEAR for found in site_losses):
        yield "It makes no clear difference when the whole active site is lost."


def _compare_failures(new: System, pair: System) -> dict[str, Benefit]:
    """Return what the third node buys in each failure that both systems have a result for."""
    return {
        key: benefit(outcome, pair.failures[key])
        for key, outcome in new.unplanned.items()
        if key in pair.failures
    }


def list_changes(findings: Findings) -> list[str]:
    """Name the renewal's changes, and say what depends on the assumed ones."""
    changes = [change for change in _CHANGE_NAMES if change in findings.decision.purchases]
    if not changes:
        return []
    added = f"The renewal adds {_list([_CHANGE_NAMES[change] for change in changes])}."
    assumed = [change for change in changes if change in _ASSUMED]
    if not assumed:
        return [added]
    caveat = (
        f"This page assumes {_list([_ASSUMED[change] for change in assumed])}, which the centre's "
        "[public notice](#the-old-design-and-its-assumptions) does not name."
    )
    table = []
    if rows := list(_list_omissions(findings, changes, assumed)):
        table = markdown(["the new design without", "failures tolerated", "not measured"], rows)
    return _join([added, caveat], table)


def _list_omissions(
    findings: Findings, changes: Sequence[str], assumed: Sequence[str]
) -> Iterator[list[str]]:
    """Yield a table row for the new design without each assumed change, and without all of them."""
    decision = findings.decision
    omissions = {_ASSUMED[change]: [change] for change in assumed}
    if len(assumed) > 1:
        omissions["both"] = list(assumed)
    names = {frozenset(bought): name for name, bought in decision.combinations.items()}
    for phrase, omitted in omissions.items():
        if name := names.get(frozenset(changes).difference(omitted)):
            system = with_borrowed(findings.review, name, decision.candidates[name].topology)
            if system.unplanned:
                lacking = [e for e in findings.renewal.new.unplanned if e not in system.unplanned]
                count = f"{system.tolerated} of {len(system.unplanned)}"
                yield [phrase, count, quote_titles(lacking) if lacking else ""]


def judge_servers(findings: Findings) -> list[str]:
    """Answer the promise of more reliable servers."""
    renewal, review = findings.renewal, findings.review
    measured = [
        _count_tolerated(renewal, _SERVER_FAILURES, "server failures"),
        renewal.compare_failure(scenarios.LEADER, "the leader crashes"),
        renewal.compare_failure(scenarios.LEADER_HANGS, "the leader hangs"),
        _state_price(findings.decision.purchases.get(THIRD_NODE), "The third node's price"),
    ]
    assumed = ["No drill can measure how often a server fails."]
    pair = modelled.with_old_servers(review.design), review.design
    if review.attribution and findings.has_yearly_figures(*pair):
        estimates = [findings.estimates[name] for name in pair]
        old_rate, new_rate = (each.inputs["node.per_year"].value for each in estimates)
        before, after = (format_time(each.downtime_s) for each in estimates)
        change = f"stays at {after}" if before == after else f"goes from {before} to {after}"
        assumed.append(
            f"If each server fails {new_rate:g} times a year instead of {old_rate:g}, "
            f"the new design's modelled yearly downtime {change}."
        )
    return _join(measured, assumed)


def judge_network(findings: Findings) -> list[str]:
    """Answer the promise of surviving failures of network equipment."""
    renewal = findings.renewal
    return _join(
        [
            _count_tolerated(renewal, _NETWORK_FAILURES, "network failures"),
            renewal.compare_failure(scenarios.SWITCH, "a switch fails"),
            renewal.compare_failure(scenarios.STANDBY, "the link between the sites is cut"),
            _state_price(findings.decision.purchases.get(SECOND_SWITCH)),
        ]
    )


def judge_standby(findings: Findings) -> list[str]:
    """Answer the promise of a standby without restrictions."""
    renewal, review = findings.renewal, findings.review
    measured = [
        _count_tolerated(renewal, _SITE_FAILURES, "failures of a site"),
        renewal.compare_failure(scenarios.SITE, "the active site is lost", in_full=True),
    ]
    price = [_state_price(findings.decision.purchases.get(STANDBY))]
    if STANDBY in findings.decision.purchases:
        price.append(
            "A failover to it, manual or automatic, also needs a witness in a third location."
        )
    if lagging := systems_without(review).get(STANDBY):
        called = "the same design with a lagging standby"
        price.append(Comparison.of(review, lagging, called).compare_latency())
    return _join(measured, price)


def judge_third_node(findings: Findings) -> list[str]:
    """Say what the third node changes against two nodes per site, and what it does not."""
    review = findings.review
    name = systems_without(review).get(THIRD_NODE)
    if not name or not findings.renewal.new.unplanned:
        return ["The third node has not been compared with two nodes per site."]
    comparison = Comparison.of(review, name, "the pair")
    new, pair = comparison.new, with_borrowed(review, name)
    benefits = _compare_failures(new, pair)
    ours, theirs = (sum(each.failures[key].tolerated for key in benefits) for each in (new, pair))
    answer = [
        f"**Of {len(benefits)} failures, three nodes per site tolerate {ours}, "
        f"and a pair of nodes per site tolerates {theirs}.**",
        f"That pair is `{name}`.",
    ]
    if pair.topology.copies_min == 1:
        answer.append("Its last server may approve payments on a single disk.")
    if list_donors(review, pair):
        answer.append(
            "Some of its figures are [borrowed](review-method.md#borrowed-runs) from a design "
            "whose differences cannot matter in that failure."
        )
    unclear = [key for key, found in benefits.items() if found in _UNCLEAR]
    worse = [key for key, found in benefits.items() if found is Benefit.WORSE]
    better = [key for key in benefits if key not in (*unclear, *worse)]
    paragraphs = _join(answer)
    for keys, introduction in ((better, "helps"), (worse, "does harm")):
        if keys:
            paragraphs.append(f"The third node {introduction} in these failures:")
            paragraphs.append("\n".join(comparison.list_downtimes(keys)))
    if Benefit.NO_SITE_FAILOVER in benefits.values():
        paragraphs.append("Avoiding a site failover counts as help, even with the same downtime.")
    if scenarios.FOLLOWER.name in better:
        paragraphs.append(
            "A pair pauses for [`eviction_ms`](topology.md#timings) whenever a server stops, also "
            "for maintenance. Three nodes still have a majority, and do not wait."
        )
    if unclear:
        losses = sum(SCENARIOS[key].loses_site for key in unclear)
        sentence = (
            f"The third node makes no clear difference in {len(unclear)} of the "
            f"{len(benefits)} failures."
        )
        if losses:
            sentence += f" In {losses} of those, the whole active site is lost."
        sentence += f" Downtimes count as equal if their ranges are within {NOISE_MS:g} ms."
        paragraphs.append(sentence)
    price = [comparison.compare_latency()]
    return paragraphs + _join(list(_value_second_copy(findings, name)), price)


def _value_second_copy(findings: Findings, pair: str) -> Iterator[str]:
    """Yield the third node's modelled gain, and what a pair pays for keeping two copies."""
    review = findings.review
    if findings.has_yearly_figures(review.design, pair):
        for at, sentence in enumerate(third_node.explain(findings.decision)):
            yield words.capitalise(sentence).en if at else f"In the yearly model, {sentence.en}"
        ours, theirs = (findings.estimates[name].single_copy_s for name in (review.design, pair))
        yield (
            f"The pair runs on a single disk for {format_time(theirs)} a year, "
            f"and three nodes do so for {format_time(ours)}."
        )
    strict = next(each.without for each in review.attribution if each.change == THIRD_NODE)
    if strict != pair:
        new, failures = findings.renewal.new, with_borrowed(review, strict).unplanned
        stopped = [
            key
            for key, outcome in failures.items()
            if key in new.failures and new.failures[key].tolerated and not outcome.tolerated
        ]
        if stopped:
            yield (
                f"A pair that always keeps two copies, `{strict}`, does not tolerate "
                f"{quote_titles(stopped)}, which three nodes do."
            )


def list_untolerated(findings: Findings) -> list[str]:
    """List the failures that the new design does not tolerate, and those without a result."""
    renewal = findings.renewal
    new = renewal.new
    items = []
    for key, outcome in new.unplanned.items():
        if outcome.tolerated:
            continue
        item = f"- **{SCENARIOS[key].title.en}**{renewal.label(key, new)}. "
        if key == scenarios.SLOW_STANDBY.name and _is_only_slow(outcome):
            item += _describe_slow_standby(outcome)
        else:
            item += f"The new design {describe_outcome(outcome)}."
        if renewal.other and (old := renewal.other.failures.get(key)) and old.tolerated:
            item += " The old design tolerates this failure."
        if outcome.waiting:
            waiting = describe_outcome(outcome.waiting, in_full=True)
            item += f" If the operator waits instead, it {waiting}."
        items.append(item)
    paragraphs = []
    if items:
        paragraphs.append("\n".join(items))
    elif new.unplanned:
        paragraphs.append("The new design tolerated every failure that was measured.")
    if new.not_measured:
        paragraphs.append(f"Not measured: {quote_titles(new.not_measured)}.")
    return paragraphs


def _is_only_slow(outcome: Outcome) -> bool:
    """Whether the added latency is all that is wrong with an outcome."""
    is_otherwise_tolerated = replace(outcome, added_latency_ms=None).tolerated
    is_intact = outcome.ledgers_checked and outcome.services == len(OFFERED)
    return outcome.is_still_slow and is_otherwise_tolerated and is_intact


def _describe_slow_standby(outcome: Outcome) -> str:
    """Say what a slow standby costs a design that stays slow, but harms no payment."""
    (fault,) = scenarios.SLOW_STANDBY.faults
    assert isinstance(fault, SlowDisk)
    assert outcome.added_latency_ms
    return (
        "Every payment [waits for the standby](slow-nodes.md#a-slow-standby-site-or-link). "
        f"When each fsync there takes {fault.delay_ms:g} ms longer, the new design's mean latency "
        f"rises by up to {outcome.added_latency_ms.greatest:,.0f} ms until the repair. "
        "No payment is lost."
    )


def list_losses(review: Review) -> list[str]:
    """Describe each failure in which a topology lost payments, or had a forced failover."""
    return _join(
        [
            f"In {quote_titles([key])}, `{name}` {describe_outcome(outcome)}."
            for name in review.columns
            for key, outcome in review.systems[name].failures.items()
            if outcome.forced or outcome.lost.greatest
        ]
    )


def judge_peak(peak: Review, old: str) -> list[str]:
    """Say what the failures of a review at a higher rate did."""
    comparison = Comparison.of(peak, old if old in peak.systems else "")
    load = f"These runs were planned at {peak.rate:,.0f} requests/s."
    sentences = [
        # It may share its ledgers with a forced failover, which is charged with any loss.
        comparison.compare_failure(scenarios.LEADER, "the leader crashes"),
        comparison.compare_failure(scenarios.SITE, "the active site is lost", in_full=True),
    ]
    return _join([load], sentences)


def _count_tolerated(renewal: Comparison, group: Sequence[Scenario], kind: str) -> str:
    """Say in bold how many failures of one kind each design tolerates."""
    new, old = renewal.new, renewal.other
    measured = [each.name for each in group if each.name in new.failures]
    if not measured:
        return f"**No {kind} have been measured.**"
    count = sum(new.failures[key].tolerated for key in measured)
    sentence = f"The new design tolerates {count} of the {len(measured)} {kind} that were measured"
    if old and all(key in old.failures for key in measured):
        sentence += f", and the old design {sum(old.failures[key].tolerated for key in measured)}"
    return f"**{sentence}.**"


def _state_price(worth: CostBenefit | None, subject: str = "The price") -> str:
    """Name the equipment that a change adds; "" if it adds none."""
    items = name_items(worth.cost) if worth else []
    return f"{subject} in added equipment is {words.listed(items).en}." if items else ""


def _list(phrases: Sequence[str]) -> str:
    """Join phrases with commas and a final "and"."""
    return words.listed([same(phrase) for phrase in phrases]).en


def _join(*paragraphs: Sequence[str]) -> list[str]:
    """Put each sentence on its own line, and leave out the empty sentences and paragraphs."""
    joined = ("\n".join(filter(None, sentences)) for sentences in paragraphs)
    return [each for each in joined if each]
