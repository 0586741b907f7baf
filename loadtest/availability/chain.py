"""Builds and solves the continuous-time Markov chain of one topology."""

import heapq
from collections.abc import Hashable, Mapping
from functools import cache, partial
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from loadtest.availability.assumptions import YEAR_S
from loadtest.availability.rules import Rules
from loadtest.availability.state import State
from loadtest.availability.transitions import Transition, fail, failures, recoveries

Vector = NDArray[np.float64]
Values = Mapping[str, float]

_NEGLIGIBLE: Final = 1e-10
"""Faults are left out if the estimated probability of the resulting state is lower."""
_MAX_STATES: Final = 1500
"""Beyond this number, only recoveries and first faults add states."""
_MAX_ITERATIONS: Final = 1000
_AGGREGATE_EVERY: Final = 20
_SQUARINGS: Final = 40


class Chain:
    """The likely states of a cluster and the transitions between them."""

    def __init__(self, rules: Rules, values: Values) -> None:
        self.states: list[State] = [rules.healthy()]
        self.parents = [0]  # for each state, the most likely one that leads to it
        self.transitions: list[Transition] = []
        self._index = {self.states[0]: 0}
        self._omitted: dict[int, float] = {}
        self._sources = np.array(self._explore(rules, values), dtype=int)
        self._targets = np.array([self._index[each.target] for each in self.transitions], dtype=int)
        self._weights = np.array([each.weight for each in self.transitions])
        drivers, self._driver_of = np.unique(
            [each.driver for each in self.transitions], return_inverse=True
        )
        self._drivers: list[str] = drivers.tolist()
        self._group_of = np.array(_group_by_longest_fault(self.states, values))
        self._groups = int(np.max(self._group_of)) + 1
        # Each transition's place in the flattened matrix of flows between groups.
        self._cells = self._group_of[self._sources] * self._groups + self._group_of[self._targets]
        self._solutions: dict[bytes, tuple[Vector, Vector]] = {}

    def _explore(self, rules: Rules, values: Values) -> list[int]:
        """Enumerate the Markov chain's states and transitions, the most likely states first.

        Returns the source state of each transition.
        """
        sources: list[int] = []
        queue = [(-1.0, 0)]
        odds_of = cache(partial(_failure_odds, values))
        while queue:
            negated, index = heapq.heappop(queue)
            state, self._omitted[index] = self.states[index], 0.0
            found = [(each, -negated) for each in recoveries(rules, state)]
            healthy = not found  # there are several such states if the servers differ
            for failure in failures(rules.topology, state):
                odds = odds_of(failure.kind, failure.weight)
                likely = -negated * odds >= _NEGLIGIBLE and len(self.states) < _MAX_STATES
                if odds and (healthy or likely):
                    found.append((fail(rules, state, failure), -negated * odds))
                else:
                    self._omitted[index] += odds
            for transition, likelihood in found:
                if transition.target not in self._index:
                    self._index[transition.target] = len(self.states)
                    rank = likelihood if transition.target.all_faults() else 1.0
                    heapq.heappush(queue, (-rank, len(self.states)))
                    self.states.append(transition.target)
                    self.parents.append(index)
                self.transitions.append(transition)
                sources.append(index)
        return sources

    def solve(self, values: Values) -> tuple[Vector, Vector]:
        """Solve the Markov chain for each state's share of time and each transition's rate."""
        if not self.transitions:
            return np.ones(1), np.zeros(0)
        per_year = np.array([_yearly_rate(key, values) for key in self._drivers])
        if (key := per_year.tobytes()) not in self._solutions:  # many inputs change no rate
            self._solutions[key] = self._solve(per_year)
        return self._solutions[key]

    def _solve(self, per_year: Vector) -> tuple[Vector, Vector]:
        """Return each state's share of time and each transition's yearly count, given the rates."""
        rates = self._weights * per_year[self._driver_of]
        leaving = np.bincount(self._sources, rates)
        shares = self._stationary_distribution(rates / leaving[self._sources]) / leaving
        shares /= shares.sum()
        return shares, shares[self._sources] * rates

    def omitted(self, shares: Vector) -> float:
        """Estimate the share of time in the rare states that the Markov chain leaves out."""
        return min(1.0, float(sum(shares[index] * odds for index, odds in self._omitted.items())))

    def _stationary_distribution(self, probabilities: Vector) -> Vector:
        """Solve for the stationary distribution of the Markov model's embedded jump chain.

        Power iteration is fast and, having no subtraction, accurate for rare states. It is damped
        because failures and repairs alternate. If it does not converge, a dense solution is used.
        """
        size = len(self.states)
        visits = np.zeros(size)
        visits[0] = 1
        slowest = 0
        for iteration in range(1, _MAX_ITERATIONS + 1):
            moved = np.bincount(self._targets, visits[self._sources] * probabilities, size)
            # The state that was furthest off is much cheaper to test than all of them.
            if _excess_change(visits[slowest], moved[slowest]) <= 0:
                excess = _excess_change(visits, moved)
                slowest = int(np.argmax(excess))
                if excess[slowest] <= 0:
                    return visits
            visits = 0.3 * visits + 0.7 * moved
            if iteration % _AGGREGATE_EVERY == 0 and self._groups > 1:
                visits = self._aggregate(visits, probabilities)
        balance = -np.eye(size)
        np.add.at(balance, (self._targets, self._sources), probabilities)
        balance[0] = 1
        return np.asarray(np.linalg.solve(balance, np.eye(1, size)[0]).clip(0), dtype=np.float64)

    def _aggregate(self, visits: Vector, probabilities: Vector) -> Vector:
        """Speed up convergence by solving between groups of states (aggregation-disaggregation)."""
        group_of, count = self._group_of, self._groups
        flows = np.bincount(self._cells, visits[self._sources] * probabilities, count * count)
        totals = np.bincount(group_of, visits)
        if not totals.all():
            return visits
        step = flows.reshape(count, count) / totals[:, None] + np.eye(count)
        for _ in range(_SQUARINGS):
            before = step.tobytes()
            step = step @ step
            step /= step.sum(axis=1, keepdims=True)
            if step.tobytes() == before:
                break
        return np.asarray(visits * (step[0] / totals)[group_of])


def _excess_change(before: Vector | np.float64, after: NDArray[Any] | np.float64) -> Vector:
    """Return by how much an iteration's changes exceed what counts as converged."""
    return np.asarray(abs(after - before) - (1e-10 * before + 1e-24))


def _group_by_longest_fault(states: list[State], values: Values) -> list[int]:
    """Group Markov states that share a long-lasting fault, to speed up the solver."""
    kinds = sorted({fault.kind for state in states for fault in state.faults})
    longest = max(kinds, key=lambda kind: values[f"{kind}.duration_s"], default="")

    def group_key(state: State) -> Hashable:
        """Return a key that is equal for states with the same long-lasting faults and site.

        During an outage, the key also holds the sites of the in-sync servers. It is empty for a
        state without such faults.
        """
        faults = tuple(each for each in state.faults if each.kind == longest)
        awaited = () if state.serving else tuple(s.site for s in state.servers if s.in_sync)
        return faults and (faults, state.active, awaited)

    numbers: dict[Hashable, int] = {}
    return [numbers.setdefault(group_key(state), len(numbers)) for state in states]


def _yearly_rate(driver: str, values: Values) -> float:
    """Convert a model input (a frequency or a mean duration) to a transition rate per year."""
    if driver == "planned_stop.per_year":  # a calendar: all of them start between the stops
        between = 1 - values[driver] * values["planned_stop.duration_s"] / YEAR_S
        return values[driver] / max(between, _NEGLIGIBLE)
    return values[driver] if "per_year" in driver else YEAR_S / _duration_s(driver, values)


def _duration_s(key: str, values: Values) -> float:
    """Return the mean duration `key`, plus the time to copy the ledger if that repair needs it."""
    rebuilds = {
        "node.duration_s": min(1.0, values.get("ledger.rebuild_share", 0.0)),
        "disaster.duration_s": 1.0,
    }
    return values[key] + rebuilds.get(key, 0.0) * values.get("ledger.rebuild_s", 0.0)


def _failure_odds(values: Values, kind: str, weight: float) -> float:
    """Return failures per year times repair time in years: roughly the share of time down."""
    repair = "node" if kind == "rack" else kind
    per_year = weight * _yearly_rate(f"{kind}.per_year", values)
    return per_year * _duration_s(f"{repair}.duration_s", values) / YEAR_S
