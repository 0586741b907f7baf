"""An interrupted takeover, and the return of an asynchronous standby, on real processes (X7)."""

import json
from contextlib import closing

import pytest

from deploy.local import etcd
from deploy.operations.last_site_etcd import restart_alone
from tests.deploy.runbooks import Checkout, await_healthy, await_state, prevent_unplanned_failovers

pytestmark = pytest.mark.soak

PAY = "./kessai pay --deadline 120"
TAKE_OVER = "./kessai site switch --to a --last-site --confirm a --confirm-off b"


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A legacy cluster that has lost its asynchronous standby, the witness and its leader."""
    monkeypatch.setenv("KESSAI_TOPOLOGY", "legacy-2node")
    with closing(Checkout(tmp_path)) as made:
        prevent_unplanned_failovers(made.root)
        made.shell(f"./kessai up && {PAY}")
        cluster = made.cluster("legacy")
        leader = await_healthy(cluster).leader.node
        cluster.kill(["b1"])
        # Once its lease has ended, site a does not know b1's disk, and so does not discard it.
        await_state(cluster, lambda status: status.records and len(status.records.nodes) == 2)
        cluster.kill(["e2", "e3", leader])
        cluster.start([leader])
        yield made


def test_X7_nothing_rejoins_before_an_interrupted_takeover_is_finished(checkout):
    cluster = checkout.cluster("legacy")
    cluster.stop(["a1", "a2"])
    restart_alone(
        cluster, cluster.topology.etcd[0], etcd.admin_tool("etcdutl").find(), cluster.root
    )
    assert "takeover is unfinished" in checkout.shell("./kessai site rejoin", status=1)
    cluster.stop(["e1"])
    cluster.start(["a1", "a2"])
    checkout.shell(f"{TAKE_OVER} && {PAY}")


def test_status_leads_to_the_rejoin_which_accepts_an_asynchronous_standby(checkout):
    checkout.shell(f"{TAKE_OVER} && {PAY}")
    _, _, printed = checkout.shell("./kessai status --json || true").partition("{")
    status, _ = json.JSONDecoder().raw_decode("{" + printed)
    checkout.shell("./kessai site rejoin && ./kessai status --wait")
    (advice,) = (each for each in status["alarms"] if "e2, e3" in each)
    assert "kessai site rejoin" in advice
    assert "nothing to rejoin" in checkout.shell("./kessai site rejoin")
