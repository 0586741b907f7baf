"""Service windows and the cutover: when a step may be taken, and what a killed command leaves."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from coordinator.external_etcd import ExternalEtcd
from deploy.cli.windows import line
from deploy.clusters import ClusterError
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.operations import cutover
from deploy.operations.cutover import STEPS, Cutover, Step, StepRecord, old_system_within
from deploy.operations.cutover_steps import CutoverRunner
from deploy.operations.service_windows import local, notice, postponed, read
from deploy.state import PROJECT
from deploy.topology import Site, Topology, find, rules
from deploy.topology.postgres import Postgres
from node.ledger.commands import Service
from node.ledger.windows import Window, Windows
from node.settings import Gateway
from tests.deploy.small import status, two_sites

DOCS = (PROJECT / "docs/services.md").read_text()
EXAMPLE = DOCS.partition("```toml\n")[2].partition("```")[0]


def written(folder: Path, text: str) -> Path:
    file = folder / "windows.toml"
    file.write_text(text)
    return file


def utc(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="minutes")[:16]


def test_the_renewals_two_nights(tmp_path: Path) -> None:
    first, second = read(written(tmp_path, EXAMPLE), 1).windows
    assert (utc(first.start_ms), utc(first.end_ms)) == ("2017-05-28T18:00", "2017-05-28T19:40")
    assert first.stops[0].services == (Service.E_MONEY,)
    assert utc(second.stops[0].start_ms) == "2017-06-11T16:30"
    assert second.passes == ("PHONE", "TEST")
    later = postponed(second)
    assert (utc(later.start_ms), utc(later.end_ms)) == ("2017-06-25T15:00", "2017-06-25T19:30")
    assert utc(later.stops[0].start_ms) == "2017-06-25T16:30"
    with pytest.raises(ClusterError, match="renewal-2 has no reserve date"):
        postponed(later)
    assert line(first, first.start_ms) == (
        "renewal-1: active, 2017-05-29 03:00 JST to 2017-05-29 04:40 JST, "
        "stops PAY CLOSE INTERIM of E_MONEY"
    )


# --- the cutover ----------------------------------------------------------------------------------

MINUTE = 60_000


@pytest.fixture
def night(tmp_path: Path) -> Window:
    """12 June, 00:00 to 04:30; the reserve date is 26 June."""
    return read(written(tmp_path, EXAMPLE), 1).windows[1]


def standing(night: Window, before: Step, **changed: object) -> Cutover:
    """A cutover whose next step is this one; it took ten minutes to go back in the rehearsal."""
    taken = tuple(
        StepRecord(each, "mori", night.start_ms, 0, "") for each in STEPS[: STEPS.index(before)]
    )
    disks = ("a1/da1", "a2/da2")
    plan = Cutover(find("renewed-3node"), "a", "b", disks, night, 10 * MINUTE, taken=taken)
    return replace(plan, **changed)


def test_the_way_back_has_its_time(night: Window) -> None:
    """It must begin by 04:10: 04:30 less twice ten minutes."""
    switch, verify = standing(night, Step.SWITCH), standing(night, Step.VERIFY)
    assert local(switch.back_by_ms) == "2017-06-12 04:10 JST"
    assert "it begins at 2017-06-12 00:00" in switch.refusal(night.start_ms - 1)
    for each in (switch, verify):
        assert each.refusal(switch.back_by_ms - 1) == ""
        late = each.refusal(switch.back_by_ms + MINUTE)
        assert late.startswith("it is past 2017-06-12 04:10"), "04:11, and not verified"


def test_it_is_rehearsed_first_and_tried_for_two_weeks_last(night: Window) -> None:
    announce = standing(night, Step.ANNOUNCE, way_back_ms=0)
    assert "kessai cutover rehearse" in announce.refusal(night.start_ms)
    complete = standing(night, Step.COMPLETE)
    assert "until 2017-06-26 00:00" in complete.refusal(night.end_ms)
    assert complete.refusal(night.start_ms + cutover.TRIAL_MS) == ""


def test_the_notice_says_what_shops_do_in_both_languages(tmp_path: Path) -> None:
    words = notice(read(written(tmp_path, EXAMPLE), 1).windows[0])
    assert (
        "2017-05-29 03:00 JST – 2017-05-29 04:40 JST  電子マネー: 決済・日計・中間計は停止します。"
        in words
    )
    assert "electronic money: take cash." in words
    assert "予備日: 2017-06-10 03:00" in words


class Desk(CutoverRunner):
    """Takes steps on paper, which is etcd's."""

    def __init__(self, paper: list[Cutover], by: str, now_ms: int) -> None:
        self.paper, self.by, self.now_ms = paper, by, now_ms
        self.say = lambda line: None
        self.cluster = Mock(topology=find("legacy-2node"))
        self.reconfiguring = False
        self.ordered = [paper[-1].window]

    def _read(self) -> tuple[Cutover | None, int]:
        return self.paper[-1], len(self.paper)

    def _write(self, cutover: Cutover, revision: int) -> int:
        if revision != len(self.paper):
            raise ClusterError("somebody else")
        self.paper.append(cutover)
        return len(self.paper)

    def _clock(self) -> tuple[int, Windows]:
        return self.now_ms, Windows(1, tuple(self.ordered))

    def _is_reconfiguring(self) -> bool:
        return self.reconfiguring

    def _wrong_site(self, cutover: Cutover) -> str:
        return ""

    def _run_step(self, step: Step, cutover: Cutover) -> str:
        if self.by == "killed":
            raise KeyboardInterrupt
        return "done"

    def _switch(self, to: str) -> str:
        return f"site {to} settles"

    def _update_windows(
        self,
        change: Callable[[Windows, int], tuple[Window, ...]],
        rolled_back: Window | None = None,
    ) -> None:
        self.rolled_back = rolled_back
        self.ordered = [*change(self._clock()[1], self.now_ms)]


def test_a_killed_command_goes_on_and_another_person_has_to_say_so(night: Window) -> None:
    paper = [standing(night, Step.COPY)]
    with pytest.raises(KeyboardInterrupt):
        Desk(paper, "killed", night.start_ms).next()
    assert (paper[-1].begun, paper[-1].taken) == ("killed", ())
    other = Desk(paper, "mori", night.start_ms)
    with pytest.raises(ClusterError, match="killed is running the step copy"):
        other.next()
    assert other.next(instead=True).step is Step.COPY
    assert (paper[-1].begun, paper[-1].next) == ("", Step.FOLLOW)


def test_two_people_replace_the_old_servers(night: Window) -> None:
    paper = [standing(night, Step.COMPLETE, trial_ms=0)]
    for _ in range(2):
        with pytest.raises(ClusterError, match="a second operator must run this step"):
            Desk(paper, "mori", night.end_ms).next()
    assert Desk(paper, "hayashi", night.end_ms).next().step is Step.COMPLETE
    with pytest.raises(ClusterError, match="no way back"):
        Desk(paper, "mori", night.end_ms).back()


def test_back_ends_the_window_and_the_reserve_date_stands(night: Window) -> None:
    paper = [standing(night, Step.VERIFY)]
    desk = Desk(paper, "mori", night.end_ms - 19 * MINUTE)
    assert desk.back() == "site a settles; rescheduled for 2017-06-26 00:00 JST"
    assert desk.rolled_back == night
    assert [local(each.end_ms) for each in desk.ordered] == ["2017-06-12 04:11 JST"]
    assert local(paper[-1].window.start_ms) == "2017-06-26 00:00 JST"
    assert paper[-1].next is Step.COMPARE


def test_a_window_that_was_extended_leaves_more_time(night: Window) -> None:
    desk = Desk([standing(night, Step.VERIFY)], "mori", night.end_ms - 19 * MINUTE)
    with pytest.raises(ClusterError, match="it is past 2017-06-12 04:10"):
        desk.next()
    desk.ordered = [replace(night, end_ms=night.end_ms + 30 * MINUTE)]
    assert desk.next().step is Step.VERIFY


def test_who_goes_back_keeps_others_from_going_on(night: Window) -> None:
    paper = [standing(night, Step.VERIFY, begun="mori", returning=True)]
    with pytest.raises(ClusterError, match="a rollback is in progress"):
        Desk(paper, "mori", night.start_ms).next()
    with pytest.raises(ClusterError, match="mori is rolling back"):
        Desk(paper, "hayashi", night.start_ms).back()
    Desk(paper, "hayashi", night.start_ms).back(instead=True)
    assert (paper[-1].begun, paper[-1].returning) == ("", False)


@pytest.mark.parametrize(
    ("step", "active", "refused"),
    [
        (Step.COPY, "b", "site b is active, not a"),
        (Step.SWITCH, "b", "site b is active, not a"),
        (Step.VERIFY, "a", "site a is active, not b"),
        (Step.COMPLETE, "a", "site a is active, not b"),
        (Step.COMPLETE, "b", "site a is not in sync"),
        (Step.VERIFY, "b", ""),
    ],
)
def test_a_site_that_took_over_meanwhile_is_noticed(
    night: Window, step: Step, active: str, refused: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    operator = CutoverRunner(Mock(), by="mori", sell=lambda at_ms: ())
    leads = status("x", "leader", active_site=active, mode="degraded")
    monkeypatch.setattr(operator, "_leader", lambda: leads)
    assert operator._wrong_site(standing(night, step)).startswith(refused)
    assert bool(refused) is bool(operator._wrong_site(standing(night, step)))


def test_what_a_system_cannot_become_is_said_before_anything_starts() -> None:
    new, old = find("renewed-3node"), find("legacy-2node")
    cutover.check(old, new, "a")
    for wrong, why in (
        (replace(new, etcd=new.etcd[:1]), "other etcd members"),
        (replace(new, external_etcd=ExternalEtcd(("127.0.0.1:2379",))), "external_etcd"),
        (replace(new, postgres=Postgres()), "kessai database import"),
        (find("one-site-3node"), "same two sites|other etcd members"),
        (
            replace(new, sites=(Site("a", new.nodes[1:3]), new.sites[1])),
            "a1 is active and must be unchanged",
        ),
    ):
        with pytest.raises(ClusterError, match=why):
            cutover.check(old, wrong, "a")


def test_a_plan_that_a_reconfiguration_has_outdated_is_not_started(night):
    desk = Desk([standing(night, Step.COPY)], "mori", 0)
    desk.cluster.topology = replace(desk.cluster.topology, etcd=())
    with pytest.raises(ClusterError, match="other etcd members"):
        desk.next()
    desk.reconfiguring = True
    with pytest.raises(ClusterError, match="finish `kessai reconfigure`"):
        desk.next()
    assert len(desk.paper) == 1


@pytest.mark.parametrize("active", ["east", "west"])
def test_a_system_with_any_names_can_be_rehearsed(active, tmp_path):
    text = (PROJECT / "deploy/hosts/staging.toml").read_text()
    (tmp_path / "t.toml").write_text(text.replace('"a', '"east').replace('"b', '"west'))
    new = replace(find(str(tmp_path / "t.toml")), active_site=active, hosts=())
    old = old_system_within(new, find("legacy-2node"))
    assert list(rules.broken(old)) == []
    assert (old.site(active).nodes, len(old.nodes)) == (new.site(active).nodes[:2], 3)
    cutover.check(old, new, active)
    with pytest.raises(ClusterError, match="two sites"):
        old_system_within(find("one-site-3node"), find("legacy-2node"))


def planned(old, new, window):
    desk = Desk([standing(window, Step.COPY)], "mori", 0)
    desk.cluster = Mock(topology=old)
    desk._leader = lambda: status("a1", "leader", active_site="a", in_sync=("a1/d", "a2/d"))
    return desk.plan(new, window, way_back_ms=1000)


EAST = Gateway("east", ("M42/EAST-*",))


@pytest.mark.parametrize("added", [(), (Gateway("west", ("M42/WEST-*",)),)])
def test_plan_carries_gateways_over(night, tmp_path, added):
    old = replace(find("legacy-2node"), gateways=(EAST,))
    plan = planned(old, replace(find("renewed-3node"), gateways=added), night)
    assert plan.topology.settings("a1", tmp_path).gateways == (EAST, *added)


def test_plan_rejects_settings_that_would_restrict_live_traffic(night):
    old, new = replace(find("legacy-2node"), gateways=(EAST,)), find("renewed-3node")
    for narrower in (replace(EAST, terminals=("M42/EAST-1",)), replace(EAST, calls_s=5)):
        with pytest.raises(ClusterError, match="gateway east would be restricted"):
            planned(old, replace(new, gateways=(narrower,)), night)
    sites = (replace(new.sites[0], services=("CREDIT",)), new.sites[1])
    with pytest.raises(ClusterError, match="site a would stop offering COUPON, DCC"):
        planned(old, replace(new, sites=sites), night)


def test_plan_rejects_a_window_in_which_verify_cannot_pay(night):
    old, new = find("legacy-2node"), find("renewed-3node")
    for passes in ((), ("PHONE",), ("TEST1",)):
        with pytest.raises(ClusterError, match='add "TEST" to its `passes`'):
            planned(old, new, replace(night, passes=passes))
    by_stop = replace(night, passes=(), stops=(replace(night.stops[0], passes=("TEST",)),))
    assert planned(old, new, by_stop).window == by_stop


NEXT = """
import sys
from pathlib import Path
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.operations.cutover_steps import CutoverRunner
root = Path(sys.argv[1])
cluster = ProcessCluster(Folder(root).topology(), root)
print(CutoverRunner(cluster, by=sys.argv[2], sell=lambda at_ms: ()).next().step)
"""


@pytest.mark.soak
def test_a_command_killed_at_any_step_goes_on_when_it_is_given_again(tmp_path: Path) -> None:
    new = two_sites("cut")
    old = old_system_within(new, _old(new))
    with ProcessCluster(old, tmp_path, owned=True) as cluster:
        cluster.start()
        now_ms = CutoverRunner(cluster, by="one", sell=lambda at_ms: ())._clock()[0]
        window = Window("night", now_ms, now_ms + 60 * MINUTE, (), passes=("T",))
        stops = read(written(tmp_path, EXAMPLE), 1).windows[0].stops
        window = replace(window, stops=(replace(stops[0], start_ms=now_ms),))
        CutoverRunner(cluster, by="one", sell=lambda at_ms: ()).plan(
            new, window, way_back_ms=1, trial_ms=0
        )
        for step in STEPS:
            who = "other" if step is Step.COMPLETE else "one"
            if step is Step.COMPLETE:
                assert "a second operator" in command(tmp_path, "one").communicate()[1]
            killed = command(tmp_path, who)
            while not _paper(tmp_path).begun and killed.poll() is None:
                cluster.sleep(0.01)
            killed.kill()
            killed.communicate()
            if _paper(tmp_path).next is step:  # else it was quicker
                said, why = command(tmp_path, who).communicate()
                assert said.strip() == step, why
            assert len(_paper(tmp_path).taken) == STEPS.index(step) + 1
        now = ProcessCluster(_paper(tmp_path).topology, tmp_path)
        assert all(now.statuses().values())


def command(root: Path, who: str) -> subprocess.Popen[str]:
    line = [sys.executable, "-c", NEXT, str(root), who]
    pipe = subprocess.PIPE
    return subprocess.Popen(line, cwd=PROJECT, stdout=pipe, stderr=pipe, text=True)


def _paper(root: Path) -> Cutover:
    return CutoverRunner(
        ProcessCluster(Folder(root).topology(), root), by="", sell=lambda at_ms: ()
    ).read()


def _old(new: Topology) -> Topology:
    a, b = new.sites
    return replace(new, copies_min=1, sites=(a, replace(b, nodes=b.nodes[:1], batch_every_ms=5000)))
