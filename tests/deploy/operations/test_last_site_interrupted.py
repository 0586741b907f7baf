"""The last site's commands fail or are killed, and no payment is lost unlisted (X7, X8)."""

import json
import re
import shlex
import shutil
import socket
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest
from aetcd import rpc

from deploy.cli.status_json import document
from deploy.clusters import ClusterError, etcd_client
from deploy.operations.alarms import faults
from tests.deploy.runbooks import Checkout, await_state, prevent_unplanned_failovers
from tests.waiting import until

pytestmark = pytest.mark.soak

CONFIRMED = "--confirm b --confirm-off a"
TAKE_OVER = f"site switch --to b --last-site {CONFIRMED}"
TAKEOVER_STEPS, REJOIN_STEPS = 14, 22
KILLER = Path(__file__).with_name("killed_command.py")


class Disaster:
    """Two sites of two nodes, which wait for each other after a restart."""

    def __init__(self, checkout):
        self.shell = checkout.shell
        prevent_unplanned_failovers(checkout.root)
        self.shell("./kessai up -t renewed-2node")
        self.cluster = checkout.cluster()
        self.kept = self.pay()

    def strike(self):
        """Let site a approve a payment without b. Then lose a and the witness, and start b."""
        self.cluster.kill(["site:b"])
        self.lost = self.pay()
        self.cluster.kill(["site:a", "site:witness"])
        self.cluster.start(["site:b"])

    def pay(self):
        return re.search(r'"key": "(.+?)"', self.shell("./kessai pay --deadline 120 --json"))[1]

    def kill_after(self, step, command):
        """Run a command, and return whether it had that many steps."""
        python, script = shlex.quote(sys.executable), shlex.quote(str(KILLER))
        return "killed after" in self.shell(
            f"{python} - {step} {command} <{script} || [ $? = 137 ]"
        )

    def follow_status(self, is_done):
        """Run each `site` command that the status gives, until `is_done` holds for it."""

        def advance():
            status = self.cluster.view()
            if is_done(status):
                return True
            shown = json.loads(document(status))
            advice = shown["outage"]["remedy"] if shown["outage"] else " ".join(shown["alarms"])
            print(advice)
            # Site a stays lost here, so the takeover cannot be cancelled.
            if command := re.search(r"`(kessai site (?!cancel).+?)`", advice):
                self.shell(f"./{command[1]} {CONFIRMED if '--last-site' in command[1] else ''}")
            return False

        until(advance, "the status has led to the goal")

    def check_loss(self):
        self.shell(f"./kessai inquire {self.kept}")
        statement = self.shell("./kessai site rejoin")
        listing = re.search(r"lost: (?:up to )?1 .*JPY 1,000.* keys in (.+) \(SHA", statement)[1]
        assert json.loads(Path(listing).read_text())["key"] == self.lost


@pytest.fixture
def disaster(tmp_path, monkeypatch):
    monkeypatch.setenv("KESSAI_BALLAST_MIB", "0")
    with closing(Checkout(tmp_path)) as checkout:
        yield Disaster(checkout)


@pytest.mark.parametrize("step", range(1, REJOIN_STEPS + 2))
@pytest.mark.matrix(sample=6)
def test_status_leads_on_after_each_command_is_killed_at(disaster, step):
    disaster.strike()
    # The second time through the takeover's steps, the host of e2 reboots too.
    has_rebooted, earlier_steps = divmod(step - 1, TAKEOVER_STEPS)
    assert disaster.kill_after(earlier_steps + 1, TAKE_OVER)
    if has_rebooted:
        disaster.cluster.stop(["e2"], grace_s=0)
        disaster.cluster.start(["e2"])
    disaster.follow_status(lambda status: status.leader)
    assert disaster.kill_after(step, "site rejoin") == (step <= REJOIN_STEPS)
    assert disaster.cluster.view().records, "etcd has lost its quorum"
    disaster.follow_status(lambda status: not faults(status))
    disaster.check_loss()


@pytest.mark.parametrize("step", [*range(1, 10), "+1", "+2", "+3", "+4", "+5"])
def test_X7_site_that_returns_loses_nothing_until_the_takeover_is_decided(disaster, step):
    cluster = disaster.cluster
    disaster.strike()
    assert disaster.kill_after(step, TAKE_OVER)
    is_decided = str(step).startswith("+")
    for name in ("e2", "e1", "e3", "site:a", "cw"):  # as their hosts do when they boot
        with suppress(ClusterError):  # a member whose data was archived may exit
            cluster.start([name])
    status = await_state(cluster, lambda status: status.leader or status.unfinished_takeover)
    is_offered = "`kessai site cancel-takeover`" in str(json.loads(document(status))["alarms"])
    if not is_decided:
        if is_offered:
            disaster.shell("./kessai site cancel-takeover")
            await_state(cluster, lambda status: not faults(status))
        assert disaster.pay()
        disaster.shell(f"./kessai inquire {disaster.lost}")
        return
    assert not is_offered
    assert not any(node.site == "a" for node in status.serving)
    if status.unfinished_takeover:
        assert "--last-site" in disaster.shell("./kessai site cancel-takeover", status=1)
        cluster.kill(["site:a", "site:witness"])
    disaster.follow_status(lambda status: not faults(status))
    disaster.check_loss()


def test_member_that_cannot_join_leaves_etcd_its_quorum_and_the_rest_rejoins(disaster):
    disaster.strike()
    disaster.shell(f"./kessai {TAKE_OVER}")
    host, port = disaster.cluster.topology.etcd[0].peers.rsplit(":", 1)
    with socket.create_server((host, int(port))):
        assert "JPY 1,000" in disaster.shell("./kessai site rejoin", status=1)
        assert disaster.cluster.view().left_out == {"e1"}
    disaster.follow_status(lambda status: not faults(status))
    disaster.check_loss()


def test_alarms_of_the_earlier_etcd_do_not_stop_a_takeover(disaster):
    admin = etcd_client.admin(disaster.cluster.topology)
    lost_member = admin.member(disaster.cluster.topology.etcd[0].peers).id
    for alarm in (rpc.NOSPACE, rpc.CORRUPT):
        request = rpc.AlarmRequest(action="ACTIVATE", memberID=lost_member, alarm=alarm)
        admin._call(rpc.MaintenanceStub, "Alarm", request)
    await_state(disaster.cluster, lambda status: "e2" in status.etcd_alarms)
    disaster.cluster.kill(["site:a", "site:witness"])
    disaster.shell(f"KESSAI_OFFLINE=1 ./kessai {TAKE_OVER}")
    assert disaster.pay()


def test_X8_site_that_boots_with_the_witness_waits_and_then_only_rejoins(disaster):
    cluster = disaster.cluster
    disaster.strike()
    disaster.shell(f"./kessai {TAKE_OVER}")
    for member in ("e1", "e3"):  # on lost hosts, the command could not have archived their data
        (archive,) = (cluster.root / "data" / member).glob("member.*")
        shutil.move(archive, archive.with_name("member"))
    cluster.pause(["site:b"])
    cluster.start(["site:a", "site:witness"])
    await_state(cluster, lambda status: status.waiting_site == "a")
    until(lambda: cluster.read_log("a1").count(b'"campaign"') > 3, "a1 keeps trying to lead")
    assert cluster.view().leader is None
    cluster.resume(["site:b"])
    disaster.follow_status(lambda status: not faults(status))
    disaster.check_loss()


def test_X8_site_that_restarts_without_the_other_serves_once_that_is_confirmed(disaster):
    assert "no site waits" in disaster.shell("./kessai site resume")
    disaster.cluster.kill(["site:a", "site:b", "site:witness"])
    disaster.cluster.start(["site:a", "site:witness"])
    status = await_state(disaster.cluster, lambda status: status.waiting_site == "a")
    assert "kessai site resume" in json.loads(document(status))["outage"]["remedy"]
    disaster.shell("./kessai site resume --confirm a", status=1)
    disaster.shell("./kessai site resume", typed="b\n")
    assert disaster.pay()
