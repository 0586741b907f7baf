"""English sentences for docs/results.md that compare the new design's figures with another's."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from deploy.bilingual import same
from loadtest.client.services import OFFERED
from loadtest.reports.model import DowntimeEnd
from loadtest.review import capacity, words
from loadtest.review.completion import with_borrowed
from loadtest.review.observations import list_releases
from loadtest.review.scenarios import CAPACITY, SCENARIOS, STEADY, Scenario
from loadtest.review.summary import Outcome, Review, System
from loadtest.review.words import text

NEW: Final = same("The new design")


@dataclass(frozen=True, slots=True)
class Comparison:
    """A review's design, and the `other` system, if any, which the sentences have `called` so."""

    review: Review
    new: System
    other: System | None
    called: str

    @classmethod
    def of(cls, review: Review, name: str, called: str = "the old design") -> Comparison:
        """Compare a review's design with its system `name`, or with none if that is empty."""
        other = with_borrowed(review, name) if name else None
        return cls(review, review.systems[review.design], other, called)

    def label(self, scenario: str, *systems: System | None) -> str:
        """Say in brackets when a scenario was measured; "" if the review has a single release."""
        if len(list_releases(self.review.runs)) < 2:
            return ""
        present = [system for system in systems if system]
        runs = [run for system in present for run in system.runs if scenario in run.observations]
        dates = sorted(run.date for run in runs)
        return f" ({', '.join([words.format_range(dates).en, *list_releases(runs)])})"

    def compare_failure(self, scenario: Scenario, event: str, *, in_full: bool = False) -> str:
        """Say what each system does when `event` happens; "" if the design has no result."""
        name = scenario.name
        if name not in self.new.failures:
            return ""
        ours = describe_outcome(self.new.failures[name], in_full=in_full)
        sentences = f"When {event}{self.label(name, self.new, self.other)}, the new design {ours}."
        if self.other and name in self.other.failures:
            theirs = describe_outcome(self.other.failures[name], in_full=in_full)
            sentences += f" {self.called.capitalize()} {theirs}."
        return sentences

    def list_downtimes(self, names: Iterable[str]) -> Iterator[str]:
        """Yield a list item for each of these failures, which both systems must have measured."""
        assert self.other
        for name in names:
            ours, theirs = (
                describe_outcome(each.failures[name]) for each in (self.new, self.other)
            )
            title = SCENARIOS[name].title.en + self.label(name, self.new, self.other)
            yield f"- {title}: the new design {ours}, and {self.called} {theirs}."

    def compare_latency(self) -> str:
        """Give the median latency of both systems; "" unless both have one."""
        if not (self.new.p50_ms and self.other and self.other.p50_ms):
            return ""
        return (
            f"At {self.review.latency_rate:g} requests/s, the median payment takes "
            f"{self.new.p50_ms.median:,.0f} ms in the new design, and "
            f"{self.other.p50_ms.median:,.0f} ms in {self.called}"
            f"{self.label(STEADY.name, self.new, self.other)}."
        )

    def compare_capacity(self) -> str:
        """Say what the renewal costs in capacity; without the other's, give the design's alone."""
        if not self.new.capacity:
            return "The new design's peak capacity has not been measured."
        if self.other and self.other.capacity:
            called = "the new design", self.called
            sentence = capacity.state_cost(self.review, self.new, self.other, called).en
        else:
            figure = capacity.format_figure(self.new, "requests_s")
            if node_cpu := self.review.capacity_node_cpu:
                figure = text("with_share", figure, words.format_share(node_cpu))
            sentence = f"The new design serves {figure.en}."
        return f"{sentence.removesuffix('.')}{self.label(CAPACITY.name, self.new, self.other)}."


def describe_outcome(outcome: Outcome, *, in_full: bool = False) -> str:
    """Say what a design does in a failure, as in "stops for 0.52 s and loses no payment".

    Unless `in_full`, it mentions payments and services only if some were lost.
    """
    downtime = words.downtime(outcome).en
    if outcome.ended_by is DowntimeEnd.NEVER:
        first = f"makes {downtime}"
    elif words.is_open_ended(outcome):
        first = f"stops {downtime}"
    else:
        first = f"stops for {downtime}"
    if remarks := words.joined(words.remarks(outcome)).en:
        first += f" ({remarks})"
    clauses = [first]
    if outcome.lost.greatest:
        noun = "payment" if outcome.lost.greatest == 1 else "payments"
        clauses.append(f"loses up to {words.most_lost(outcome).en} {noun}")
    elif in_full and outcome.ledgers_checked and outcome.ended_by is not DowntimeEnd.NEVER:
        clauses.append("loses no payment")
    if not words.is_open_ended(outcome) and (in_full or outcome.services < len(OFFERED)):
        clauses.append(f"keeps {text('services', outcome.services, len(OFFERED)).en}")
    return words.listed([same(each) for each in clauses]).en


def quote_titles(names: Iterable[str]) -> str:
    """Join the titles of one or more scenarios, each in quotation marks."""
    return words.listed([text("quoted", SCENARIOS[name].title) for name in names]).en
