"""Network faults as packet filter rules, and their validation on a host."""

import json
import re

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from deploy import topology
from deploy.clusters.interface import Cut
from deploy.hosts.agent.delay import plan_setup
from deploy.hosts.agent.firewall import ruleset
from deploy.hosts.agent.system import AgentError
from deploy.hosts.network import delay_rules, drop_rules
from tests.deploy.hosts.lab import STAGING

RULE = {"counter": 0, "hook": "input", "field": "dport", "ports": [7101], "peers": ["198.18.0.1"]}
RENDERED = (
    r"add rule inet kessai_fault input ip6? saddr (!= )?\{ [\da-f.:/, ]+ \} "
    r"tcp dport \{ 7101(, 7101)* \} "
    r'(numgen random mod 1000000 < \d+ )?counter drop comment "-?\d+"'
)
VALUES = st.none() | st.integers() | st.floats() | st.text("1.:/%; }\n", max_size=6)


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (Cut("a3", "e2"), [("osaka-3", "dport", [7401], ["tokyo-3"])]),
        (Cut("e2", "a3"), [("tokyo-3", "sport", [7401], ["osaka-3"])]),
        (Cut("a3", "e1"), [("tokyo-3", "dport", [7401], ["tokyo-3", "127.0.0.0/8", "::1"])]),
        (Cut("e1", "e2"), [("osaka-3", each, [7501], ["tokyo-3"]) for each in ("dport", "sport")]),
    ],
)
def test_partition_rules_spare_the_other_servers_on_a_host(fault, expected):
    """A simulated partition blocks only the target's ports, not other servers on its host."""
    staging = topology.load(STAGING)
    rules = drop_rules(staging, {host: [host.name] for host in staging.hosts}, fault, 0)
    assert [(host.name, rule.field, rule.ports, rule.peers) for host, rule in rules] == expected


def test_firewall_fault_rule_is_refused_for_a_port_outside_the_cluster():
    assert re.search(RENDERED, ruleset(json.dumps([RULE]).encode(), [7101]))
    with pytest.raises(AgentError, match="expected ports of this cluster"):
        ruleset(json.dumps([RULE | {"ports": [7101, 22]}]).encode(), [7101])


@settings(max_examples=150, derandomize=True, deadline=None, database=None)
@given(st.sampled_from([*RULE, "invert", "share", "other"]), VALUES | st.lists(VALUES, max_size=2))
@example("peers", ["::1%free text"])
def test_fuzzed_firewall_request_is_refused_or_yields_only_drop_rules(key, value):
    try:
        script = ruleset(json.dumps([RULE | {key: value}]).encode(), [7101])
    except AgentError:
        return
    for line in script.removeprefix(ruleset(b"[]", [])).splitlines():
        assert re.fullmatch(RENDERED, line)


def test_latency_between_sites_is_added_only_by_the_sending_site():
    staging = topology.load(STAGING)
    addresses = {host: [host.name] for host in staging.hosts}
    rules = list(delay_rules(staging, addresses, Cut("site:a", "site:b"), 100, 0))
    assert {host.name for host, _ in rules} == {"tokyo-1", "tokyo-2", "tokyo-3"}
    assert {peer for _, rule in rules for peer in rule.peers} == {"osaka-1", "osaka-2", "osaka-3"}


@settings(max_examples=100, derandomize=True, deadline=None, database=None)
@given(st.sampled_from([*RULE, "invert", "delay_ms"]), VALUES | st.lists(VALUES, max_size=2))
@example("delay_ms", 5)
def test_fuzzed_latency_request_is_refused_or_delays_only_cluster_ports(key, value):
    rule = {name: each for name, each in RULE.items() if name != "hook"} | {"delay_ms": 100}
    try:
        setup = plan_setup(json.dumps([rule | {key: value}]).encode(), [7101], ["eth0"])
    except AgentError:
        return
    assert all(0 < delay_ms <= 10_000 for _, delay_ms in setup.links.values())
    for line in setup.script.removeprefix(plan_setup(b"[]", [], ["eth0"]).script).splitlines():
        assert re.fullmatch(
            r"add rule netdev kessai_delay out0 meta mark != \d+ "
            r"ip6? daddr (!= )?\{ [\da-f.:/, ]+ \} "
            r'tcp dport \{ 7101(, 7101)* \} counter fwd to kdelay0 comment "-?\d+"',
            line,
        )
