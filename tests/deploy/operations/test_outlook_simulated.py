"""What `kessai status` predicts after one failure, against what a second failure then does.

The real nodes and coordinators run in the simulator. Predictions are read from the JSON of
`status`, and remedies from its text.
"""

import json
import re
from contextlib import contextmanager
from itertools import permutations

import pytest
from msgspec.structs import replace

from coordinator.monitor.failover_policy import FAILOVER_COOLDOWN_MS, STARTUP_GRACE_MS
from coordinator.monitor.settings import Mode, Switching
from coordinator.pause import pause
from coordinator.runtime.clocks import EventStamp
from deploy.cli import status_json, view
from deploy.clusters.interface import Cut
from deploy.topology import find
from loadtest.client.history import Result
from tests.deploy.operations.lasting_faults import MeteredCluster
from tests.loadtest.verification.simulator.cluster import CLUSTER

AUTOMATIC = find("renewed-3node")
MANUAL = replace(AUTOMATIC, switching=Switching(Mode.MANUAL))
ONE_SITE = find("one-site-3node")

LINK = "a-b"
WITNESS_LINKS = ["a-witness", "b-witness"]
PARTIAL_CUTS = [
    cut
    for site in "ab"
    for cut in (f"{site}>witness", f"witness>{site}", f"{site}-cw", f"{site}-e3")
]
"""One direction of a link to the witness, or only its coordinator or its etcd member."""
SETTLE_S = 9
"""By then, `status` has noticed a silent coordinator or link."""
RESUME_S = 15
"""The bound of rule L2."""
NEVER_S = (FAILOVER_COOLDOWN_MS + STARTUP_GRACE_MS) / 1000
"""No timer of the coordinators runs for longer."""


class Trial(MeteredCluster):
    """A simulated cluster with the failures and the operator's actions that `status` names."""

    def fail(self, name):
        if cuts := self._cuts_of(name):
            self.set_network([*self._impairments, *cuts])
        else:
            self.kill(set(processes(self.topology, name)) & set(self.running()))

    def _cuts_of(self, name):
        """The cuts of `x-y`, which has both directions, or of `x>y`."""
        places = self.topology.places()
        ends = [f"site:{end}" if end in places else end for end in re.split("[->]", name)]
        return [Cut(*ends)] if ">" in name else [Cut(*way) for way in permutations(ends, 2)]

    def bring_back(self, names):
        for name in names:
            link = LINK if name == "the inter-site link" else name.removeprefix("the link ")
            if "-" in link:
                hosts = {host for place in link.split("-") for host in self.topology.at(place)}
                self.set_network(
                    [
                        cut
                        for cut in self._impairments
                        if not {*self._hosts_at(cut.src), *self._hosts_at(cut.dst)} <= hosts
                    ]
                )
        if stopped := [name for name in names if name in self.topology.programs]:
            self.start(stopped, wait_s=0)

    def pause_failover(self):
        operator = self.world.operator
        etcd = self.world.etcd_client(operator.name, operator.loop)
        stamp = EventStamp(self.world.wall_ms(), "1")
        assert self._run_in_process(operator.loop, lambda: pause(etcd, CLUSTER, "me", "", stamp))

    def approves_within(self, seconds):
        since_ms = self.now_ms() + 500  # responses in flight arrive

        def has_approved():
            recent = (each for each in self.world.history.heard if each.heard_ms > since_ms)
            return any(each.result is Result.OK for each in recent)

        return self.wait(has_approved, seconds, 0.25)

    def status_json(self):
        return json.loads(status_json.document(self.view()))

    def prediction(self, name):
        (found,) = (each for each in self.status_json()["next_failures"] if each["name"] == name)
        return found

    def printed(self, label):
        (line,) = (
            each for each in map(str, view.summary(self.view(), ())) if each.startswith(label)
        )
        return line


def processes(topology, name):
    return topology.at(name) if name in topology.places() else (name,)


def pairs(topology):
    """Every ordered pair of failures, unless the first leaves nothing for the second."""
    links = [LINK, *WITNESS_LINKS] if len(topology.sites) > 1 else []
    names = [*topology.programs, *topology.places(), *links]
    only_site = topology.active_site if len(topology.sites) == 1 else None
    return [
        (first, second)
        for first, second in permutations(names, 2)
        if first != only_site
        and not set(processes(topology, second)) <= set(processes(topology, first))
    ]


@contextmanager
def after(topology, first):
    """Start a cluster, apply a failure or an operator's pause, and let the cluster react."""
    with Trial(topology, 1, terminals=2, rate=4.0) as cluster:
        cluster.start()
        cluster.sleep(2)
        if first == "pause":
            cluster.pause_failover()
        else:
            cluster.fail(first)
        cluster.sleep(SETTLE_S)
        yield cluster


def apply_remedy(cluster):
    """Do what the line `remedy` says, and require that payments resume."""
    remedy = cluster.printed("remedy")
    command = re.search(r"`kessai site switch --to (\w+) ?(\S*)`", remedy)
    if command and not command[2]:
        cluster.world.operator.switch(command[1])
    elif command and command[2] == "--allow-data-loss":
        cluster.world.operator.promote(command[1])
    else:  # `--last-site` rebuilds etcd, and has its own tests; its line also names a repair
        parts = re.search(r"bring back (.*?)(?: to lose nothing| \(|$)", remedy)[1]
        cluster.bring_back(parts.split(", "))
    assert cluster.approves_within(RESUME_S), remedy


def find_cheapest_way_out(topology, first, second, standby):
    """Repeat an outage, and find by trying whether any failover ends it."""
    with after(topology, first) as cluster:
        cluster.fail(second)
        cluster.sleep(SETTLE_S)
        cluster.world.operator.switch(standby)
        if cluster.approves_within(RESUME_S):
            return "manual-failover"
        cluster.world.operator.promote(standby)
        return "forced-failover" if cluster.approves_within(RESUME_S) else "repair"


def check_pair(topology, first, second):
    """Compare the prediction with the outcome and with the diagnosis, and return it."""
    with after(topology, first) as cluster:
        assert cluster.approves_within(5), "one failure alone stopped payments"
        active = cluster.view().active_site
        predicted = cluster.prediction("-".join(sorted(second.split(">"))))
        cluster.fail(second)
        if cluster.approves_within(RESUME_S):
            cluster.sleep(3)
            assert cluster.approves_within(5), "payments resumed, and stopped again"
            outcome = "in-place" if cluster.view().active_site == active else "failover"
            assert predicted["recovery"] == outcome
            return outcome
        assert not cluster.approves_within(NEVER_S - RESUME_S)
        outage = cluster.status_json()["outage"]
        assert outage["recovery"] == predicted["recovery"]
        assert outage["command"] == predicted["command"]
        apply_remedy(cluster)
    standby = next((site.name for site in topology.sites if site.name != active), active)
    expected = "repair" if predicted["recovery"] == "last-site" else predicted["recovery"]
    if expected != "manual-failover":
        assert find_cheapest_way_out(topology, first, second, standby) == expected
    return predicted["recovery"]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("first", "second", "recovery"),
    [("ca", "a", "failover"), ("cw", "a", "manual-failover")],
)
def test_prediction_is_the_outcome_and_the_remedy_restores_payments(first, second, recovery):
    assert check_pair(AUTOMATIC, first, second) == recovery


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("first", "second", "recovery"),
    [
        ("a1", "a2", "in-place"),
        ("e1", "b", "repair"),
        ("pause", "a", "manual-failover"),
        (LINK, "a", "forced-failover"),
        ("witness", "a", "last-site"),
        ("witness", LINK, "repair"),
        ("b-e3", "a", "repair"),
    ],
)
def test_each_other_kind_of_recovery_is_predicted(first, second, recovery):
    assert check_pair(AUTOMATIC, first, second) == recovery


@pytest.mark.soak
@pytest.mark.parametrize(("first", "second"), pairs(AUTOMATIC))
@pytest.mark.matrix(sample=30)
def test_every_ordered_pair_of_failures(first, second):
    assert check_pair(AUTOMATIC, first, second)


@pytest.mark.soak
@pytest.mark.parametrize("cut", PARTIAL_CUTS)
@pytest.mark.parametrize("second", ["a", "b", LINK, "a1"])
@pytest.mark.matrix(sample=8)
def test_failure_after_a_partial_cut_of_the_witness(cut, second):
    assert check_pair(AUTOMATIC, cut, second)


@pytest.mark.soak
@pytest.mark.parametrize("first", ["a", "b", LINK])
@pytest.mark.parametrize("cut", [cut for cut in PARTIAL_CUTS if ">" in cut])
def test_one_way_cut_of_the_witness_after_a_failure(first, cut):
    assert check_pair(AUTOMATIC, first, cut)


@pytest.mark.soak
def test_restarted_site_is_not_taken_for_a_cut_link():
    with after(AUTOMATIC, "b") as cluster:
        cluster.bring_back(AUTOMATIC.at("b"))
        for _ in range(40):
            cluster.sleep(0.25)
            raised = cluster.status_json()["alarm_details"]
            assert "b-witness" not in [alarm["subject"] for alarm in raised]
        assert not raised


@pytest.mark.soak
@pytest.mark.parametrize(("first", "second"), pairs(ONE_SITE))
@pytest.mark.matrix(sample=8)
def test_every_ordered_pair_of_failures_in_one_site(first, second):
    assert check_pair(ONE_SITE, first, second)


@pytest.mark.soak
@pytest.mark.parametrize("first", ["a1", "b1", "e2", "cw", LINK])
def test_loss_of_the_active_site_with_manual_failover(first):
    assert check_pair(MANUAL, first, "a") not in ("in-place", "failover")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("follows_remedy", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_cooldown_delays_the_failover_as_predicted_unless_the_remedy_is_run(follows_remedy):
    with after(AUTOMATIC, "a") as cluster:
        cluster.bring_back(AUTOMATIC.at("a"))
        assert cluster.wait(lambda: len(cluster.status_json()["standby_in_sync"]) == 3, 10, 1)
        predicted = cluster.prediction("b")
        assert (predicted["recovery"], predicted["obstacles"]) == ("failover", ["cooldown"])
        due_ms = cluster.now_ms() + predicted["wait_ms"]
        cluster.fail("b")
        assert not cluster.approves_within(5)
        assert "cooldown" in cluster.printed("why")
        assert all("cooldown" in cluster.view().report_of(place).says for place in ("a", "witness"))
        if follows_remedy:
            apply_remedy(cluster)
            assert cluster.now_ms() < due_ms
        else:
            assert cluster.approves_within(NEVER_S)
            assert 0 <= cluster.now_ms() - due_ms < 3000


@pytest.mark.soak(ci=True)
def test_remedy_says_that_a_waiting_standby_lacks_payments():
    topology = find("renewed-3node")
    with Trial(topology, 1, terminals=2, rate=4.0) as cluster:
        cluster.start()
        for site in "ba":
            cluster.sleep(6)
            cluster.fail(site)
        cluster.bring_back(topology.at("b"))
        cluster.sleep(12)
        outage = cluster.status_json()["outage"]
    assert outage["obstacles"] == ["site-waits", "standby-not-in-sync"]
    assert "--allow-data-loss" in outage["remedy"]
