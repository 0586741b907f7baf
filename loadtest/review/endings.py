"""How a failure ends, according to the yearly model's rules, which use the servers' quorum code."""

from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from deploy.topology import Topology
from loadtest.availability.rules import Rules, rules_for
from loadtest.availability.state import Fault, State
from loadtest.drills.control.operator_policy import OperatorPolicy, RecoveryPath, recovery_path
from loadtest.reports.model import DowntimeEnd
from loadtest.review.scenarios import SCENARIOS, Scenario


class Ending(NamedTuple):
    """How a failure ends. `moves_site` is set only if the standby takes over by itself."""

    ended_by: DowntimeEnd
    is_forced: bool = False
    moves_site: bool = False


@lru_cache(maxsize=256)
def drill_rules(topology: Topology) -> Rules:
    """Return a topology's rules in a drill, which kills processes and not hosts."""
    return rules_for(replace(topology, hosts=()))


def predict(rules: Rules, scenario: Scenario) -> Ending | None:
    """Return how a failure ends under the review's operator; None if the model lacks it."""
    if not scenario.faults or scenario.planned or scenario.degraded_s:
        return None
    topology, state = rules.topology, _state_after(rules, scenario)
    if state.serving:
        return Ending(DowntimeEnd.ITSELF, moves_site=state.active != topology.active_site)
    if recovery_path(topology, scenario.faults, OperatorPolicy.FAIL_OVER) is RecoveryPath.MANUAL:
        for is_forced in (False, True):
            if rules.switch(state, force=is_forced):
                return Ending(DowntimeEnd.OPERATORS, is_forced)
    return Ending(DowntimeEnd.REPAIR)


@lru_cache(maxsize=4096)
def needs_force(topology: Topology, scenario: str) -> bool:
    """Whether, by a topology's rules, the operator ends a failure with a forced failover."""
    ending = predict(drill_rules(topology), SCENARIOS[scenario])
    return ending is not None and ending.is_forced


def model_recovers(rules: Rules, scenario: Scenario) -> bool:
    """Whether the availability model predicts recovery from a scenario without an operator."""
    return _state_after(rules, scenario).serving


def _state_after(rules: Rules, scenario: Scenario) -> State:
    """Return the model's state once the cluster has reacted to a scenario's faults."""
    state = rules.healthy()
    for fault in scenario.faults:
        state = rules.react(_state_after_failure(fault.target, rules, state))
    return state


def _state_after_failure(target: str, rules: Rules, state: State) -> State:
    """Return the availability model's state with `target` (a node, site, switch or link) failed."""
    components = {
        "switch-1": Fault("switch", state.active),
        "between-sites": Fault("link"),
        "active-site": Fault("site", state.active),
        "standby-site": Fault("site", rules.standby(state)),
        "site:witness": Fault("etcd", "witness"),
    }
    if target in components:
        return state.with_fault(components[target])
    site = rules.standby(state) if target == "standby-node" else state.active
    running = (each for each in state.servers if each.site == site and not each.down)
    return state.with_down([s for s in running if s.leader == (target == "leader")][:1], "node")
