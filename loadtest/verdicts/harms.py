"""Gives each harm its own name and count.

A checker's count is a released key, and is a sum: "duplicate charges" has every payment that was
charged too much. An engineer who looks for ids that are booked twice needs its parts.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.checkers import Finding, Harm, Verdict, harm_of
from loadtest.evidence.charges import Problem
from loadtest.evidence.losses import Loss
from loadtest.verdicts.text import HARM_LABELS, OTHER_HARMS

# By the problem, and whether it is a refund's: the label, and what is said of one and of many.
_NAMES: Final = {
    (Problem.LOST, False): (
        HARM_LABELS[Harm.LOST],
        "approved payment{s} {was} lost",
    ),
    (Problem.DUPLICATE, False): (
        HARM_LABELS[Harm.DUPLICATE],
        "payment{s} {was} charged twice",
    ),
    (Problem.WRONG_AMOUNT, False): (
        BilingualText("wrong amounts", "金額の誤った決済"),
        "payment{s} {was} charged the wrong amount",
    ),
    (Problem.NOT_DUE, False): (
        BilingualText("payments booked but not due", "請求対象外の計上"),
        "payment{s} {was} booked although the customer owed nothing",
    ),
    (Problem.LOST, True): (OTHER_HARMS[Harm.LOST_REFUND], "approved refund{s} {was} lost"),
    (Problem.DUPLICATE, True): (OTHER_HARMS[Harm.DUPLICATE_REFUND], "refund{s} {was} paid twice"),
    (Problem.WRONG_AMOUNT, True): (
        BilingualText("refunds of a wrong amount", "金額の誤った返品"),
        "refund{s} had the wrong amount",
    ),
    (Problem.NOT_DUE, True): (
        BilingualText("refunds booked but not due", "未承認の返金"),
        "refund{s} {was} paid without an approval",
    ),
    (Problem.EXCESS_REFUND, False): (
        OTHER_HARMS[Harm.EXCESS_REFUND],
        "sale{s} {was} refunded too much",
    ),
    (Problem.EXCESS_CAPTURE, False): (
        OTHER_HARMS[Harm.EXCESS_CAPTURE],
        "authorisation{s} {was} captured too much",
    ),
    (Problem.OVERDRAFT, False): (OTHER_HARMS[Harm.OVERDRAFT], "account{s} {was} overdrawn"),
    (Problem.WRONG_BALANCE, False): (OTHER_HARMS[Harm.WRONG_BALANCE], "balance{s} {was} wrong"),
    (Problem.WRONG_TOTAL, False): (
        OTHER_HARMS[Harm.WRONG_TOTAL],
        "total{s} did not match the charges",
    ),
    (Problem.DECLINED_REPEAT, False): (
        OTHER_HARMS[Harm.DECLINED_REPEAT],
        "charged payment{s} {was} declined when sent again",
    ),
}

PROBLEMS: Final = {
    Harm.LOST: (Problem.LOST, False),
    Harm.DUPLICATE: (Problem.DUPLICATE, False),
    Harm.LOST_REFUND: (Problem.LOST, True),
    Harm.DUPLICATE_REFUND: (Problem.DUPLICATE, True),
    Harm.EXCESS_REFUND: (Problem.EXCESS_REFUND, False),
    Harm.EXCESS_CAPTURE: (Problem.EXCESS_CAPTURE, False),
    Harm.OVERDRAFT: (Problem.OVERDRAFT, False),
    Harm.WRONG_BALANCE: (Problem.WRONG_BALANCE, False),
    Harm.WRONG_TOTAL: (Problem.WRONG_TOTAL, False),
    Harm.DECLINED_REPEAT: (Problem.DECLINED_REPEAT, False),
}
"""The problem after which each checker's count is named."""


@dataclass(frozen=True, slots=True)
class HarmCount:
    """How many payments, refunds, accounts or totals have a problem; None if that is unknown."""

    problem: Problem
    is_refund: bool
    count: int | None

    @property
    def label(self) -> BilingualText:
        """The name of its row."""
        return _NAMES[self.problem, self.is_refund][0]

    @property
    def clause(self) -> BilingualText:
        """Its part of a sentence, such as "2 payments were charged twice"."""
        label, text = _NAMES[self.problem, self.is_refund]
        text = text.format(s="", was="was") if self.count == 1 else text.format(s="s", was="were")
        return BilingualText(f"{self.count:,} {text}", f"{label.ja} {self.count:,} 件")


def count_harms(findings: Iterable[Finding], losses: Sequence[Loss]) -> tuple[HarmCount, ...]:
    """Return a count for each of these checkers, and for each other problem in its sum."""
    counts: Counter[tuple[Problem, bool]] = Counter()
    unknown = set()
    for finding in findings:
        if (key := PROBLEMS.get(harm) if (harm := harm_of(finding.checker)) else None) is None:
            continue
        counts[key] += finding.affected
        if finding.verdict is Verdict.UNKNOWN:
            unknown.add(key)
        for loss in losses:
            if key == (loss.usual_problem, loss.is_refund):
                for problem, count in loss.problems.items():
                    counts[key] -= count
                    counts[problem, loss.is_refund] += count
    return tuple(
        HarmCount(*key, None if key in unknown else counts[key]) for key in _NAMES if key in counts
    )
