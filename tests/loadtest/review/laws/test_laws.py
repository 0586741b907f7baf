"""The laws hold for every centre that is drawn, and each of them catches an error."""

import dataclasses
from collections import Counter

import pytest
from msgspec.structs import replace

from deploy.bilingual import same
from deploy.topology.derived import with_one_switch
from loadtest.availability.estimate import Estimate
from loadtest.review import (
    changes,
    choice_file,
    conclusion,
    cost_table,
    decision,
    purchases,
    targets,
    third_node,
)
from loadtest.review.costs import Cost, count_items, price
from loadtest.review.ranges import YearlyFigures
from loadtest.review.targets import Doubt, TargetStatus
from tests.loadtest.review.laws import rules
from tests.loadtest.review.laws.centres import SEEDS_PER_BLOCK, Answer, draw

SEEDS = 2000
SAMPLE_BLOCKS = 4


def check(block, count):
    """Apply every law to the first seeds of a block, and count how often each one applied."""
    applied = Counter()
    for seed in range(block * SEEDS_PER_BLOCK, block * SEEDS_PER_BLOCK + count):
        answer = Answer(draw(seed))
        for law in rules.LAWS:
            try:
                applied[law] += law(answer)
            except AssertionError as error:
                error.add_note(f"{law.__name__}, seed {seed}: {answer.centre}\n{answer.text}")
                raise
    return applied


@pytest.mark.soak(ci=True)
def test_laws_hold_for_a_sample_and_none_is_idle():
    applied = sum((check(block, 20) for block in range(SAMPLE_BLOCKS)), Counter())
    assert set(applied) == set(rules.LAWS)


@pytest.mark.soak
@pytest.mark.parametrize("block", range(SEEDS // SEEDS_PER_BLOCK))
def test_laws_hold(block):
    assert check(block, SEEDS_PER_BLOCK)


def witness_comes_with_automatic_failover(patch):
    patch.setitem(purchases._UPGRADED_BY, "witness", ("automatic_failover",))


def file_lacks_the_second_switch(patch):
    encode = choice_file.topology_toml
    patch.setattr(choice_file, "topology_toml", lambda each: encode(with_one_switch(each)))


def long_limit_is_read_as_milliseconds(patch):
    judge = targets._Sample.judge
    patch.setattr(
        targets._Sample, "judge", lambda self, at: judge(self, at / 1000 if at > 60 else at)
    )


def kept_equipment_has_the_new_prices(patch):
    def cost_of(self, bought):
        return price(count_items(self.designs[bought].topology), self._new.assumptions)

    patch.setattr(purchases.Renewal, "cost_of", cost_of)


def missing_run_is_a_miss(patch):
    judge = targets._Sample.judge

    def strictly(self, limit):
        return TargetStatus.MISSED if self.doubt is Doubt.INCOMPLETE else judge(self, limit)

    patch.setattr(targets._Sample, "judge", strictly)


def low_capacity_excludes_a_candidate(patch):
    patch.setattr(targets, "NOISE", (Doubt.STRADDLED, Doubt.BUSY, Doubt.LATENCY))


def unmeasured_candidates_are_passed_over(patch):
    patch.setattr(decision.Decision, "list_rivals", lambda _: [])


def undetermined_change_is_needed(patch):
    def assess(*arguments):
        for each in changes.assess_changes(*arguments):
            yield dataclasses.replace(each, needed_for=each.needed_for + each.undetermined)

    patch.setattr(decision, "assess_changes", assess)


def assumed_failover_time_counts_as_measured(patch):
    patch.setattr(Estimate, "is_measured", True)


def no_reversal_is_sought(patch):
    patch.setattr(YearlyFigures, "rank_cases", lambda *_: [])


def operators_keep_waiting_after_a_network_failure(patch):
    mix = purchases.mix
    patch.setattr(
        purchases, "mix", lambda old, *rest: replace(mix(old, *rest), operators=old.operators)
    )


def third_node_has_the_present_failure_rates(patch):
    assess = purchases.Renewal.assess_third_node

    def at_old_rates(self, subject):
        return assess(self, purchases.Design(subject.topology, self.designs[()].assumptions))

    patch.setattr(purchases.Renewal, "assess_third_node", at_old_rates)


def missing_price_counts_as_zero(patch):
    patch.setattr(Cost, "omits_no_more_than", lambda *_: True)


def every_unmeasured_candidate_may_be_cheaper(patch):
    def list_rivals(self):
        return [name for name, each in self.candidates.items() if not each.is_measured]

    patch.setattr(decision.Decision, "list_rivals", list_rivals)


def any_missing_price_makes_all_candidates_tie(patch):
    patch.setattr(Cost, "omits_no_more_than", lambda self, _: not self.unpriced)


def reduced_service_is_not_named(patch):
    describe = third_node._describe_effects

    def without_it(worth):
        nothing = worth.saved_reduced_service_s.map(lambda _: 0)
        return describe(dataclasses.replace(worth, saved_reduced_service_s=nothing))

    patch.setattr(third_node, "_describe_effects", without_it)


def rpo_is_judged_by_the_runs_alone(patch):
    patch.setattr(targets, "needs_force", lambda *_: False)


def high_p99_excludes_a_candidate(patch):
    patch.setattr(targets, "NOISE", tuple(set(targets.NOISE) - {Doubt.LATENCY}))


def each_cost_is_rounded_by_itself(patch):
    def round_costs(decided):
        if found := cost_table.round_costs(decided):
            outages = tuple(float(f"{each:.2g}") for each in found.outages)
            return dataclasses.replace(found, outages=outages)
        return None

    patch.setattr(conclusion, "round_costs", round_costs)


def missing_prices_are_not_named(patch):
    patch.setattr(conclusion, "_name_prices", lambda _: same("some"))


def replacement_is_advised_first(patch):
    advise = conclusion._advise
    patch.setattr(
        conclusion,
        "_advise",
        lambda review, decided, names: advise(
            review, decided, [e for e in names if e not in decided.combinations] or names
        ),
    )


PLANTED = (
    witness_comes_with_automatic_failover,
    file_lacks_the_second_switch,
    long_limit_is_read_as_milliseconds,
    kept_equipment_has_the_new_prices,
    missing_run_is_a_miss,
    low_capacity_excludes_a_candidate,
    unmeasured_candidates_are_passed_over,
    undetermined_change_is_needed,
    assumed_failover_time_counts_as_measured,
    no_reversal_is_sought,
    operators_keep_waiting_after_a_network_failure,
    third_node_has_the_present_failure_rates,
    missing_price_counts_as_zero,
    every_unmeasured_candidate_may_be_cheaper,
    any_missing_price_makes_all_candidates_tie,
    reduced_service_is_not_named,
    rpo_is_judged_by_the_runs_alone,
    high_p99_excludes_a_candidate,
    each_cost_is_rounded_by_itself,
    missing_prices_are_not_named,
    replacement_is_advised_first,
)


def apply_to_every_seed(law):
    for seed in range(SEEDS):
        law(Answer(draw(seed)))


@pytest.mark.soak
@pytest.mark.parametrize(
    ("law", "plant"), list(zip(rules.LAWS, PLANTED, strict=True)), ids=lambda each: each.__name__
)
def test_law_fails_on_a_planted_error(law, plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        apply_to_every_seed(law)
