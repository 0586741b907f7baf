"""The order of a membership change, its refusals, and its record in etcd."""

import secrets
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from deploy.clusters import ClusterError
from deploy.clusters.cluster_status import ClusterStatus
from deploy.clusters.node_client import PeerStatus
from deploy.operations.cutover_steps import CutoverRunner
from deploy.operations.reconfiguration.plan import Action, Plan, Step
from deploy.operations.reconfiguration.runner import Reconfiguration, make_plan
from deploy.operations.reconfiguration.steps import StepRunner
from deploy.topology import EtcdMember, Host, Node, Operators, Site, Topology
from loadtest.drills.attached.lock import DrillLock
from node.ledger.commands import POLICY_FORMAT
from node.settings import Limits, Postgres
from tests.deploy import small


def topology(nodes="a1 a2 a3", members="e1 e2 e3", **more):
    """A `'` after a name puts the process at another address."""

    def addresses(word, *bases):
        return [f"127.0.0.{len(word)}:{base + int(word[1])}" for base in bases]

    site = Site("a", tuple(Node(n[:2], *addresses(n, 7100, 7200, 7300)) for n in nodes.split()))
    etcd = tuple(EtcdMember(m[:2], "a", *addresses(m, 7400, 7500)) for m in members.split())
    return replace(Topology("c", "a", 2, (site,), etcd), **more)


def status(of=None, down="", log_format_max=POLICY_FORMAT):
    of = of or topology()
    up = [node.name for node in of.nodes if node.name not in down]
    shared = {
        "copies_min": of.copies_min,
        "log_format_max": log_format_max,
        "in_sync": tuple(f"{name}/d{name}" for name in up),
        "peers": tuple(PeerStatus(node.name, "", True, 0, 0) for node in of.nodes[1:]),
    } | ({"serving": True} if of.postgres else {})
    nodes = {n: small.status(n, "leader" if n == "a1" else "follower", **shared) for n in up}
    etcd = {member.name: member.name not in down for member in of.etcd}
    return ClusterStatus(of, dict.fromkeys(of.terminal_endpoints) | nodes, etcd=etcd)


def text(plan):
    return ", ".join(f"{step.action} {step.name}".strip() for step in plan.steps)


ROLL = "restart a2, restart a3, restart a1"


@pytest.mark.parametrize(
    ("new", "down", "steps"),
    [
        (topology(), "", ""),
        (topology(operators=Operators(decide_s=5.0)), "", "configure"),
        (topology(copies_min=1), "a2 a3", "set-copies-min, configure"),
        (topology("a1 a2 a3'", copies_min=1), "", "set-copies-min, stop a3, configure, start a3"),
        (topology("a1 a2 a3 a4", copies_min=3), "", f"configure, {ROLL}, start a4, set-copies-min"),
        (topology("a1 a2 a3'"), "a3", "stop a3, configure, start a3"),
        (topology("a1 a2 a3 a4"), "", f"configure, {ROLL}, start a4"),
        (
            topology("a1 a2 a4"),
            "",
            f"configure, {ROLL}, start a4, stop a3, configure, restart a4, restart a2, restart a1",
        ),
        (
            topology("a1 a2 a3'", "e1 e2 e3'"),
            "a3 e3",
            "leave e3, stop a3, configure, join e3, start a3, restart a2, restart a1",
        ),
        (topology(members="e1 e2 e3 e4 e5"), "", f"configure, join e4, configure, join e5, {ROLL}"),
    ],
)
def test_reconfiguration_steps_keep_a_quorum_and_end_at_the_new_topology(new, down, steps):
    """Planning a topology change yields the expected ordered steps, ending at the new topology."""
    plan = make_plan(status(down=down), new, "me")
    assert text(plan) == steps
    assert replace(plan, done=len(plan.steps)).current == new


@pytest.mark.parametrize(
    ("new", "down", "why"),
    [
        (topology("a1 a2' a3'"), "", "one node per site"),
        (topology("a1 a2 a3'"), "a2", "a2 is not healthy"),
        (topology("a1 a2 a3'"), "a1 a2 a3", "a1 is not healthy"),
        (topology("a1 a2 a4"), "a3", "restarting a2 .* keeps its node's name"),
        (topology("a1"), "", "stopping a3 would leave fewer copies"),
        (topology(members="e1 e4 e5"), "", "etcd would lose its quorum"),
        (topology(members="e1 e2 e4"), "e1", "e1 is not healthy"),
        (topology("a1 a2 b3"), "", "run together.*already used"),
        (topology("a1 a2 e3", "e1 e2 a3"), "", "kind or site"),
        (topology(limits=Limits(batch_commands=1)), "", "`limits.batch_commands` .* restart"),
        (topology(copies_min=1), "a1", "no leader"),
        (topology(cluster="other"), "", "`cluster` .* new cluster"),
    ],
)
def test_unsafe_reconfiguration_is_refused(new, down, why):
    with pytest.raises(ClusterError, match=why):
        make_plan(status(down=down), new, "me")


def test_allow_downtime_permits_unsafe_restarts_but_not_fewer_nodes_than_copies_min():
    """`--allow-downtime` accepts an outage, but never fewer nodes than the required copies."""
    assert make_plan(status(down="a3"), topology("a1 a2 a4"), "me", allow_downtime=True).steps
    with pytest.raises(ClusterError, match="copies_min"):
        make_plan(status(), topology("a1"), "me", allow_downtime=True)


def test_reconfiguration_detects_an_outdated_topology_file():
    outdated = ClusterStatus(topology(), status(topology("a1 a2 a3 a4")).statuses)
    with pytest.raises(ClusterError, match="not the running one: the leader also knows a4"):
        make_plan(outdated, topology("a1 a2 a3'"), "me")


def test_copies_min_is_raised_only_if_enough_nodes_are_in_sync():
    old = topology(copies_min=1)
    assert make_plan(status(old, "a3"), topology(), "me").summary() == ["set copies_min to 2"]
    with pytest.raises(ClusterError, match="copies_min 2 cannot be met"):
        make_plan(status(old, "a2 a3"), topology(), "me")


def test_unapplied_copies_min_is_set_on_request_but_never_as_a_side_effect():
    file = topology(copies_min=1)
    running = ClusterStatus(file, status().statuses)
    assert text(make_plan(running, file, "me")) == "set-copies-min"
    with pytest.raises(ClusterError, match="not the running one: `copies_min` is 2, not 1"):
        make_plan(running, topology("a1 a2 a3'", copies_min=1), "me")


def test_postgres_reconfiguration_may_stop_one_of_two_nodes():
    """On PostgreSQL, moving one of only two nodes is allowed, although the plan stops it."""
    old, new = (topology(n, postgres=Postgres("host=127.0.0.1")) for n in ("a1 a2", "a1 a2'"))
    assert text(make_plan(status(old), new, "me")) == "stop a2, configure, start a2, restart a1"


def test_replacement_node_and_replaced_node_both_keep_their_hosts_during_the_change():
    """While a node is being replaced, the interim topology has both the old and the new host."""

    def hosted(last):
        hosts = (Host("h", "", ("a1", "a2", "e1", "e2", "e3")), Host(f"h{last}", "", (last,)))
        return topology(f"a1 a2 {last}", hosts=hosts, tls="/tls")

    both = make_plan(status(hosted("a3")), hosted("a4"), "me").steps[0].topology
    assert [both.host_of(name).name for name in ("a3", "a4")] == ["ha3", "ha4"]


def test_reconfiguration_does_not_treat_a_changed_ssh_login_as_a_new_machine():
    old, new = (topology(hosts=(Host("h", ssh, ("a3",)),)) for ssh in ("me@h", "you@h"))
    with pytest.raises(ClusterError, match="`ssh` of h differs"):
        make_plan(status(old), new, "me")


@pytest.mark.parametrize("done", [1, 2])
def test_abandoned_node_move_is_undone(done):
    """Reconfiguring back to the old topology undoes a half-finished move of a node."""
    abandoned = replace(make_plan(status(), topology("a1 a2 a3'"), "me"), done=done)
    back = make_plan(status(abandoned.current, "a3"), topology(), "me", abandoned=abandoned)
    assert text(back) == "stop a3, configure, start a3"


@pytest.mark.parametrize("down", ["a3", "a1"])
def test_reconfiguration_does_not_stop_a_node_if_another_failed_since_planning(down):
    cluster = Mock(view=lambda: status(down=down), now_ms=lambda: 0, wait=lambda look, *_: look())
    with pytest.raises(ClusterError, match=r"copies_min|no node is serving"):
        StepRunner(cluster, 0).run(Step(Action.RESTART, "a2"))
    cluster.stop.assert_not_called()


@pytest.mark.soak(ci=True)
def test_reconfiguration_resumes_at_the_interrupted_step_and_fences_the_earlier_run(etcd):
    """A second `reconfigure` continues an interrupted one, which can then no longer act."""
    own = topology(cluster=f"c{secrets.token_hex(4)}", etcd=etcd.members)
    plan, first, ran = make_plan(status(), topology("a1 a2 a3'"), "me"), Reconfiguration(own), []
    with pytest.raises(KeyboardInterrupt):
        first.run(plan, Mock(side_effect=[None, KeyboardInterrupt]), print)
    second = Reconfiguration(own)
    second.run(second.unfinished, ran.append, print)
    with pytest.raises(ClusterError, match="taken over"):
        first.run(plan, ran.append, print)
    assert ran == list(plan.steps[1:])
    assert Reconfiguration(own).unfinished is None


def test_reconfiguration_is_blocked_by_a_drill_and_blocks_a_cutover(etcd):
    own = topology(cluster=f"c{secrets.token_hex(4)}", etcd=etcd.members)
    plan = Plan(own, own, (Step(Action.RESTART, "a1"),), "me")
    DrillLock(own).acquire("site-loss", 600)
    with pytest.raises(ClusterError, match="a drill is running"):
        Reconfiguration(own).check(plan)
    cutover, during = CutoverRunner(Mock(topology=own), "me", sell=list), []
    Reconfiguration(own).run(plan, lambda step: during.append(cutover._is_reconfiguring()), print)
    assert (during, cutover._is_reconfiguring()) == ([True], False)


def test_reconfiguration_record_in_format_1_is_read():
    stored = Path(__file__).with_name("reconfiguration-1.json").read_bytes()
    plan = msgspec.json.decode(stored, type=Plan)
    expected = topology("a1 a2 a3'", limits=Limits(batches_under_way=4))  # the default at that time
    assert (text(plan), plan.current) == ("stop a3, configure, start a3", expected)
