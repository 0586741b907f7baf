"""Completes a variant's results with those that its change does not affect."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import TypeVar

from msgspec.structs import replace

from loadtest.review.scenarios import STEADY
from loadtest.review.summary import Review, System
from loadtest.review.variants import variants

_T = TypeVar("_T")


def with_inherited(review: Review, name: str) -> System:
    """Return a system's results. A variant takes its base's for the scenarios that it never runs.

    An inherited run keeps the name of the system on which it was measured.
    """
    own = review.systems[name]
    if name in review.columns:
        return own
    derived = variants(review.design, review.systems[review.design].topology)
    variant = next(each for each in derived if each.name == name)
    base = with_inherited(review, variant.base or review.design)
    affected = {each.name for each in variant.scenarios}

    def unaffected(by_scenario: Mapping[str, _T]) -> dict[str, _T]:
        """Return the entries of the scenarios that the variant never runs."""
        return {key: each for key, each in by_scenario.items() if key not in affected}

    runs = (replace(run, observations=unaffected(run.observations)) for run in base.runs)
    steady = own if STEADY.name in affected else base
    return dataclasses.replace(
        own,
        p50_ms=steady.p50_ms,
        p99_ms=steady.p99_ms,
        failures=unaffected(base.failures) | own.failures,
        not_measured=(*own.not_measured, *(e for e in base.not_measured if e not in affected)),
        runs=(*own.runs, *(run for run in runs if run.observations)),
        origins=unaffected(base.origins) | own.origins,
    )
