"""Drills that refer to sites by role, on topologies with other names than the built-in ones."""

import re
from dataclasses import replace

import pytest

from deploy.clusters import ClusterError
from deploy.topology import FOLDER
from deploy.topology import find as find_topology
from loadtest.drills.attached import preflight
from loadtest.drills.definition import drill
from loadtest.drills.definition.drill import Drill, DrillError
from loadtest.drills.faults.network import Cut
from loadtest.drills.faults.planned import Switch
from loadtest.drills.steps.replication import Await
from tests.loadtest.drills.test_steps import StepHarness
from tests.loadtest.fake_cluster import HEALTHY, FakeCluster

B_ACTIVE = replace(HEALTHY, active_site="b", site="b")


def with_other_names(topology_text):
    """Rename the sites to east and west, and every node, etcd member and coordinator."""
    text = topology_text.replace('"a"', '"east"').replace('"b"', '"west"')
    return re.sub(r'"([abe]\d|c[abw])"', lambda found: f'"pay-{found[1][::-1]}"', text)


@pytest.mark.soak(ci=True)
def test_every_built_in_drill_is_accepted_for_sites_east_and_west(tmp_path):
    for name in ("renewed-3node", "renewed-acquirers", "postgres-two-sites"):
        path = tmp_path / f"{name}.toml"
        path.write_text(with_other_names((FOLDER / path.name).read_text()))
        renamed = find_topology(str(path))
        assert [site.name for site in renamed.sites] == ["east", "west"]
        kept = set(renamed.programs) & set(find_topology(name).programs)
        assert kept <= {each.name for each in renamed.acquirers}
    names = [path.stem for path in drill.FOLDER.glob("*.toml")]
    assert "site-switch" in names
    for name in names:
        special = {"postgres": "postgres-two-sites", "acquirer": "renewed-acquirers"}
        topology = special.get(name.partition("-")[0], "renewed-3node")
        drill.find(name, str(tmp_path / f"{topology}.toml"))


@pytest.mark.parametrize("initial", [HEALTHY, B_ACTIVE], ids=["a", "b"])
@pytest.mark.parametrize(
    ("role", "passes"), [("initial-standby-site", True), ("initial-active-site", False)]
)
def test_initial_site_roles_refer_to_the_site_that_was_active_at_the_start(initial, role, passes):
    summary = StepHarness(initial).run(Switch("standby-site"), Await(active=role))
    assert not summary.unplayed
    assert bool(summary.broken) != passes


def test_drill_file_is_rejected_if_it_awaits_a_standby_site_that_does_not_exist(tmp_path):
    path = tmp_path / "own.toml"
    path.write_text('title = "t"\nmethod = [{ do = "await", active = "initial-standby-site" }]')
    with pytest.raises(DrillError, match="no standby site"):
        drill.load(path, "one-site-3node")


@pytest.mark.parametrize("step", [Await(active="a"), Cut("between-sites", way="to")])
def test_only_drills_that_assume_a_site_need_a_failback_first(monkeypatch, step):
    monkeypatch.setattr(preflight, "alarms", lambda view: ())
    preflight.require_ready(drill.find("site-switch"), FakeCluster(B_ACTIVE))
    with pytest.raises(ClusterError, match="site switch --to a"):
        preflight.require_ready(Drill("t", "t", (step,)), FakeCluster(B_ACTIVE))


@pytest.mark.parametrize(
    ("name", "topology", "omitted"),
    [
        ("capacity", "renewed-3node", True),
        ("postgres-switchover", "renewed-3node", True),
        ("postgres-switchover", "postgres-3node", False),
        ("site-loss", "renewed-3node", False),
    ],
)
def test_all_drills_on_hosts_omits_saturation_and_the_other_engine(name, topology, omitted):
    assert bool(preflight.reason_to_omit(drill.find(name), find_topology(topology))) == omitted
