"""Turns a solved chain into yearly downtime, lost payments, contributors and sensitivities."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import lru_cache
from itertools import combinations
from statistics import fmean
from typing import Final

import msgspec
import numpy as np

from deploy.topology import Topology
from loadtest.availability.assumptions import (
    MEAN_RATE,
    MISSING_SHARE,
    NETWORK_FAILOVER,
    YEAR_S,
    Assumptions,
    Input,
)
from loadtest.availability.chain import Chain, Values, Vector
from loadtest.availability.majority import MajorityRules, is_majority_layout
from loadtest.availability.measurements import SILENT, Measurement
from loadtest.availability.rules import Rules, fails_over_by_itself, rules_for
from loadtest.availability.state import Fault, State
from loadtest.availability.transitions import MAINTENANCE
from node.ledger.services import WORDINGS

_CLUSTER_WIDE: Final = ("planned_stop", "software")
_ALL: Final = {service.name for service in WORDINGS}


class Contributor(msgspec.Struct, frozen=True):
    """Yearly downtime from overlapping faults, or from one kind of failover (`failover.leader`)."""

    causes: tuple[str, ...]
    downtime_s: float


class Sensitivity(msgspec.Struct, frozen=True):
    """Yearly downtime with one input halved and doubled."""

    input: str
    halved_s: float
    doubled_s: float


class Variation(msgspec.Struct, frozen=True):
    """The yearly figures with one input multiplied by `factor`, or a yes or no set to it."""

    input: str
    factor: float
    downtime_s: float
    lost_payments: float
    single_copy_s: float
    reduced_service_s: float
    weighted_reduced_service_s: float


class Estimate(msgspec.Struct, frozen=True):
    """A topology's expected values per year. docs/availability.md defines the fields."""

    name: str
    downtime_s: float
    availability: float
    planned_stop_s: float
    reduced_service_s: float
    lost_payments: float
    omitted_s: float
    contributors: list[Contributor]
    sensitivity: list[Sensitivity]
    inputs: dict[str, Input]
    loss_events: float
    lost_by_disk_loss: float
    single_copy_s: float
    modelled_only: bool
    unprotected_site_losses: float
    variations: list[Variation] = []
    weighted_reduced_service_s: float = 0.0
    reversals: list[Variation] = []

    @property
    def usable(self) -> bool:
        """Whether the time in states left out of the model is at most the estimated downtime."""
        return self.omitted_s <= self.downtime_s

    @property
    def silent_unknown(self) -> list[str]:
        """List the kinds of failover that lack a duration for when a server hangs.

        The duration is neither measured nor assumed.
        The model counts their silent failures as crashes.
        """
        causes = {each.causes for each in self.contributors}
        return [
            kind
            for kind in SILENT
            if self.inputs["silent.share"].value and (f"failover.{kind}",) in causes
            if not ((given := self.inputs[f"silent.{kind}_s"]).measured or given.value)
        ]

    @property
    def assumed_pause_s(self) -> float:
        """The downtime from those kinds of failover whose duration no run has measured."""
        pauses = ((self.inputs.get(f"{'+'.join(e.causes)}_s"), e) for e in self.contributors)
        return sum(
            each.downtime_s
            for used, each in pauses
            if used and not (used.measured or used.estimated)
        )

    @property
    def is_measured(self) -> bool:
        """Whether every failover time in the estimate comes from a run."""
        return not (self.assumed_pause_s or self.silent_unknown)

    @property
    def unavoidable_s(self) -> float:
        """The downtime from software faults and planned stops, which no topology prevents."""
        alone = [(kind,) for kind in _CLUSTER_WIDE]
        return sum(each.downtime_s for each in self.contributors if each.causes in alone)


def estimate(
    name: str, topology: Topology, assumptions: Assumptions, measured: Mapping[str, Measurement]
) -> Estimate:
    """Solve the Markov model for a topology's yearly downtime and lost payments."""
    inputs = assumptions.inputs()
    rules = _rules(topology)
    scenarios: dict[str, tuple[str, ...]] = {f"failover.{kind}_s": (kind,) for kind in measured}
    scenarios |= {f"silent.{kind}_s": names for kind, names in SILENT.items()}
    for key, names in scenarios.items():
        found = [each for name in names if (each := measured.get(name)) and each.downtime_s]
        if found and key in inputs and not inputs[key].measured:
            mean_s = fmean(fmean(each.downtime_s) for each in found)
            estimated = any(each.estimated for each in found)
            inputs[key] = Input(
                mean_s, measured=not estimated, source=found[0].source, estimated=estimated
            )
    rules.adjust_failover_times(inputs)
    if share := max(_missing_shares(topology).values()):
        inputs.setdefault(MISSING_SHARE, Input(share))
    if len(topology.sites) == 2 and not fails_over_by_itself(topology):
        inputs[NETWORK_FAILOVER] = Input(float(topology.operators.network_failures))
    values = {key: each.value for key, each in inputs.items()}
    model = Model(rules, values)
    shares, counts = model.chain.solve(values)
    by_cause = model.downtime_by_cause(values)
    downtime_s, lost_payments, single_copy_s, reduced_s, weighted_s = model.figures(values)
    result = Estimate(
        name=name,
        downtime_s=downtime_s,
        availability=1 - downtime_s / YEAR_S,
        planned_stop_s=by_cause.get(("planned_stop",), 0.0),
        reduced_service_s=reduced_s,
        weighted_reduced_service_s=weighted_s,
        lost_payments=lost_payments,
        omitted_s=model.chain.omitted(shares) * YEAR_S,
        contributors=[
            Contributor(causes, seconds)
            for causes, seconds in sorted(by_cause.items(), key=lambda each: -each[1])
            if seconds > 0
        ],
        sensitivity=[],
        inputs=inputs,
        loss_events=model.loss_events(counts, values),
        lost_by_disk_loss=model.lost_payments(counts * model.needs_disk_loss, values),
        single_copy_s=single_copy_s,
        modelled_only=is_majority_layout(topology),
        unprotected_site_losses=model.unprotected_site_losses(counts),
    )
    if not result.usable:  # its sensitivities would be meaningless, and take minutes to solve
        return result
    variations = model.vary(values)
    reversals = [_reverse_network_failover(rules, values)] if NETWORK_FAILOVER in inputs else []
    peak_per_s = assumptions.targets.peak_per_s or math.inf
    possible = [
        each
        for each in variations
        if each.input != MEAN_RATE or each.factor * values[MEAN_RATE] <= peak_per_s
    ]
    return msgspec.structs.replace(
        result, sensitivity=_rank(variations), variations=possible, reversals=reversals
    )


def _reverse_network_failover(rules: Rules, values: Values) -> Variation:
    """Solve a second chain, in which operators do the opposite after a network fault."""
    fails_over = not rules.topology.operators.network_failures
    operators = msgspec.structs.replace(rules.topology.operators, network_failures=fails_over)
    opposite = copy(rules)  # shares the cached reactions, which do not depend on operators
    opposite.topology = msgspec.structs.replace(rules.topology, operators=operators)
    return Variation(NETWORK_FAILOVER, float(fails_over), *Model(opposite, values).figures(values))


def _missing_shares(topology: Topology) -> dict[str, float]:
    """Return the share of the usual services that each site lacks."""
    offered = {site.name: set(site.services) or _ALL for site in topology.sites}
    usual = offered[topology.active_site]
    return {name: len(usual - services) / len(usual) for name, services in offered.items()}


def _rank(variations: Sequence[Variation]) -> list[Sensitivity]:
    """Rank the inputs that affect downtime, the most influential first."""
    found = [
        Sensitivity(halved.input, halved.downtime_s, doubled.downtime_s)
        for halved, doubled in zip(variations[::2], variations[1::2], strict=True)
        if halved.downtime_s != doubled.downtime_s
    ]
    return sorted(found, key=lambda each: -abs(each.doubled_s - each.halved_s))


def downtime_function(topology: Topology, base: Estimate) -> Callable[[Values], float]:
    """Return a fast function from changed inputs, by their keys in `base`, to yearly downtime.

    It reuses the states that are likely in `base`. It understates the downtime at much higher
    failure rates or repair times, so give `base` the highest that you need.
    """
    values = {key: each.value for key, each in base.inputs.items()}
    model = Model(_rules(topology), values)
    return lambda changes: model.downtime_s({**values, **changes})


@lru_cache(maxsize=32)
def _rules(topology: Topology) -> Rules:
    """Return the failover rules of a topology or a majority layout.

    They remember their reactions, and a review solves several topologies more than once.
    """
    return MajorityRules(topology) if is_majority_layout(topology) else rules_for(topology)


class Model:
    """A chain with the cost of its states and transitions."""

    def __init__(self, rules: Rules, values: Values) -> None:
        self.chain = chain = Chain(rules, values)
        missing = _missing_shares(rules.topology)
        self._reduced = np.array([missing[s.active] > 0 and not _is_down(s) for s in chain.states])
        self._outages = {why: np.array(where) for why, where in _outages_by_cause(chain).items()}
        self._outages_by_shares: dict[bytes, dict[tuple[str, ...], float]] = {}
        pauses = np.array([each.pause for each in chain.transitions])
        self._pauses = {str(kind): pauses == kind for kind in sorted(set(pauses) - {""})}
        planned = [f"{kind}.per_year" for kind in MAINTENANCE]
        self._unplanned = np.array([each.driver not in planned for each in chain.transitions])
        self._disks = np.array([each.disks for each in chain.transitions])
        self.needs_disk_loss = self._disks > 0
        self._lags_s = np.array([each.lag_s for each in chain.transitions], dtype=np.float64)
        stale = np.array([each.stale for each in chain.transitions])
        self._stale = {str(kind): stale == kind for kind in sorted(set(stale) - {""})}
        self._alone = [
            index
            for index, state in enumerate(chain.states)
            if not _is_down(state) and sum(each.in_sync for each in state.servers) == 1
        ]

    def downtime_by_cause(self, values: Values) -> dict[tuple[str, ...], float]:
        """Seconds per year in which no payment settles."""
        shares, counts = self.chain.solve(values)
        found = self._outages_s(shares)
        for kind, chosen in self._pauses.items():
            crash_s = values[f"failover.{kind}_s"]
            silent = float(counts[chosen & self._unplanned].sum()) * min(1, values["silent.share"])
            extra_s = max(0.0, values[f"silent.{kind}_s"] - crash_s) if kind in SILENT else 0.0
            found[f"failover.{kind}",] = float(counts[chosen].sum()) * crash_s + silent * extra_s
        return found

    def _outages_s(self, shares: Vector) -> dict[tuple[str, ...], float]:
        """Return the seconds per year in the outage states of each cause."""
        if (key := shares.tobytes()) not in self._outages_by_shares:  # many inputs change no share
            self._outages_by_shares[key] = {
                why: float(shares[where].sum()) * YEAR_S for why, where in self._outages.items()
            }
        return dict(self._outages_by_shares[key])

    def downtime_s(self, values: Values) -> float:
        """Return the expected downtime in seconds per year, over all causes."""
        return min(YEAR_S, sum(self.downtime_by_cause(values).values()))

    def reduced_service_s(self, shares: Vector) -> float:
        """Return the seconds per year spent on a standby site that lacks some payment services."""
        return float(shares[self._reduced].sum()) * YEAR_S

    def single_copy_s(self, shares: Vector) -> float:
        """Return the seconds per year spent serving payments with only one in-sync server."""
        return float(shares[self._alone].sum()) * YEAR_S

    def lost_payments(self, counts: Vector, values: Values) -> float:
        """Return the expected number of approved payments lost per year by failover or restore."""
        losses, lags_s = self._losses_per_transition(counts, values)
        return float(losses @ lags_s) * values[MEAN_RATE]

    def loss_events(self, counts: Vector, values: Values) -> float:
        """Incidents per year that lose any approved payment."""
        losses, lags_s = self._losses_per_transition(counts, values)
        return float(losses[lags_s > 0].sum())

    def unprotected_site_losses(self, counts: Vector) -> float:
        """Return how often a year the active site is lost while its standby is out of sync."""
        chosen = [each.is_unprotected_site_loss for each in self.chain.transitions]
        return float(counts[chosen].sum())

    def _losses_per_transition(self, counts: Vector, values: Values) -> tuple[Vector, Vector]:
        """Return two arrays by state transition: data losses per year, and seconds lost in each."""
        lags_s = self._lags_s.copy()
        for kind, chosen in self._stale.items():
            lags_s[chosen] += values[f"{kind}.duration_s"]
        return counts * min(1.0, values["disk.share"]) ** self._disks, lags_s

    def vary(self, values: Values) -> list[Variation]:
        """Halve and then double each input in turn, and list those that change any figure."""
        found = []
        for key, value in values.items():
            if not value:
                continue
            halved, doubled = (self.figures({**values, key: value * by}) for by in (0.5, 2))
            if halved != doubled:
                found += [Variation(key, 0.5, *halved), Variation(key, 2, *doubled)]
        return found

    def figures(self, values: Values) -> tuple[float, float, float, float, float]:
        """Return the figures of a `Variation`."""
        shares, counts = self.chain.solve(values)
        reduced_s = self.reduced_service_s(shares)
        return (
            self.downtime_s(values),
            self.lost_payments(counts, values),
            self.single_copy_s(shares),
            reduced_s,
            reduced_s * min(1.0, values.get(MISSING_SHARE, 0.0)),
        )


def _is_down(state: State) -> bool:
    """Whether the modelled cluster cannot settle payments in this state."""
    return not state.serving or any(each.kind in _CLUSTER_WIDE for each in state.faults)


def _outages_by_cause(chain: Chain) -> dict[tuple[str, ...], list[int]]:
    """Map each combination of fault kinds to the indexes of the outage states that it causes.

    A state's cause is the smallest set of faults that starts its outage.
    """
    causes: dict[int, tuple[Fault, ...]] = {}
    fatal: set[tuple[Fault, ...]] = set()
    groups = defaultdict(list)
    for index, (state, parent) in enumerate(zip(chain.states, chain.parents, strict=True)):
        if not _is_down(state):
            continue
        if parent in causes and not (state.serving or chain.states[parent].serving):
            causes[index] = causes[parent]
        else:
            faults = state.all_faults()
            fatal.add(faults)
            subsets = (s for size in range(len(faults) + 1) for s in combinations(faults, size))
            causes[index] = next(subset for subset in subsets if subset in fatal)
        groups[tuple(each.kind for each in causes[index])].append(index)
    return groups
