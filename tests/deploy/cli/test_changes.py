"""A command that changes a cluster says what has happened, whichever request to etcd fails."""

import json
import re
from dataclasses import dataclass
from itertools import product

import click
import msgspec
import pytest
from click.testing import CliRunner

from coordinator.runtime.settings import dump
from deploy.clusters import ClusterError, patience
from deploy.clusters.node_client import Control
from deploy.local.folder import Folder
from deploy.operations.cutover import Cutover
from deploy.topology import DEFAULT, load
from kessai import main
from kessai_wire.control_pb2 import FinishUpgradeReply, MoveReply
from tests.deploy.cli import fake_cluster
from tests.deploy.cli.changing_commands import CHANGING, OTHERS, Case, before_switch, without_site_a
from tests.deploy.cli.fake_cluster import FakeCluster, Fault, Sequel

NOTHING, DONE, POSSIBLE = "Nothing was changed.", "The change was made.", "may still take effect"
LONGEST_WAIT_S = 130
"""A rolling restart waits two minutes for the cluster to be healthy again."""

WINDOWS = """
[[window]]
id = "w"
start = 2099-01-01T03:00:00
end = 2099-01-01T04:00:00
stop = [{ what = ["WEB"] }]
"""


@dataclass
class Run:
    """A command's result, and the cluster once every delayed request has arrived."""

    exit_code: int
    output: str
    before: dict
    after: dict
    cluster: FakeCluster


def state_of(cluster):
    """Return what a command can change, without the times and ids that differ between runs."""
    keys = cluster.keys
    stored = {each.key: each.value for each in cluster.etcd.state.list(keys.prefix).pairs}
    state = {key: True for key in stored if not key.startswith((keys.events, keys.receipts))}
    if configuration := cluster.configuration:
        state[keys.configuration] = msgspec.structs.replace(configuration, cluster_id="any")
    if keys.cutover in stored:
        cutover = msgspec.json.decode(stored[keys.cutover], type=Cutover)
        state[keys.cutover] = cutover.next, bool(cutover.begun), cutover.returning
    return state | {
        "leader": [name for name, node in cluster.statuses().items() if node and node.serving],
        "members": dict(cluster.etcd.learners),
        "processes": sorted(cluster.process_changes),
        "ledger": list(cluster.ledger),
        "resumed": cluster.events().count("site-resumed"),
    }


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a case on a new cluster, in which one request may fail."""
    text = re.sub(r"(?ms)^\[\[coordinators\]\].*?(?=^\[|\Z)", "", DEFAULT.read_text())
    text = 'tls = "off"\n' + text.replace('"automatic"', '"manual"') + "\n[retention]\ndays = 400\n"
    (tmp_path / "old.toml").write_text(text)
    (tmp_path / "new.toml").write_text(text.replace(":7113", ":7114"))
    (tmp_path / "one-copy.toml").write_text(text.replace("copies_min = 2", "copies_min = 1"))
    (tmp_path / "windows.toml").write_text(WINDOWS)
    (tmp_path / "merchants.csv").write_text("merchant,name,terminals,contracts\nM1,M,T1,credit\n")
    topology = load(tmp_path / "old.toml")
    folder = Folder(tmp_path / topology.cluster)
    folder.root.mkdir()
    (folder.root / "topology.json").write_bytes(dump(topology))
    monkeypatch.setattr("deploy.cli.options.CLUSTERS", tmp_path)
    monkeypatch.setattr("deploy.local.started.is_down", lambda *_: False)
    monkeypatch.setattr("deploy.cli.cluster.EtcdRecord.find_etcdutl", lambda _: None)
    clusters = [FakeCluster(topology)]
    fake_cluster.install(monkeypatch, lambda: clusters[0])

    def run(case, fails_at=0, fault=Fault.NOT_SENT, sequel=Sequel.RECOVERY):
        cluster = clusters[0] = FakeCluster(topology)
        arguments = f"{case.command} -t {tmp_path}/old.toml {case.arguments}"
        with monkeypatch.context() as patch:
            case.prepare(cluster, patch)
            etcd, before = cluster.etcd, state_of(cluster)
            etcd.are_writes.clear()
            etcd.fails_at, etcd.fault, etcd.sequel = fails_at, fault, sequel
            words = arguments.format(tmp=tmp_path).split()
            result = CliRunner().invoke(main, words, catch_exceptions=False)
        etcd.deliver_delayed()
        return Run(result.exit_code, result.output, before, state_of(cluster), cluster)

    return run


def command_paths(group, path=()):
    for name in group.commands:
        command = group.commands[name]
        if isinstance(command, click.Group):
            yield from command_paths(command, (*path, name))
        if not isinstance(command, click.Group) or command.invoke_without_command:
            yield " ".join((*path, name))


@pytest.mark.soak(ci=True)
def test_every_command_is_in_the_table_or_known_to_change_no_cluster():
    others = {name.strip() for names in OTHERS.values() for name in names.split(",")}
    assert set(command_paths(main)) - others == {case.command for case in CHANGING}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("case", CHANGING, ids=str)
def test_command_succeeds_once_or_tells_the_truth_whichever_request_fails(run, case):
    undisturbed = run(case)
    assert undisturbed.exit_code == 0, undisturbed.output
    assert undisturbed.after != undisturbed.before
    assert undisturbed.cluster.events() == sorted(case.events)
    for number, is_write in enumerate(undisturbed.cluster.etcd.are_writes, 1):
        for fault, sequel in product(Fault if is_write else [Fault.NOT_SENT], Sequel):
            ended = run(case, number, fault, sequel)
            story = f"request {number}, {fault.name}, {sequel.name}:\n{ended.output}"
            events = ended.cluster.events()
            assert len(events) == len(set(events)), story
            assert ended.cluster.etcd.waited_s < LONGEST_WAIT_S, story
            if sequel is Sequel.RECOVERY:
                assert (ended.exit_code, events) == (0, sorted(case.events)), story
            if ended.exit_code == 0:
                assert ended.after == undisturbed.after, story
                continue
            assert ended.exit_code == 1, story
            assert sum(each in ended.output for each in (NOTHING, DONE, POSSIBLE)) == 1, story
            if NOTHING in ended.output:
                assert ended.after == ended.before, story
            if DONE in ended.output:
                assert ended.after == undisturbed.after, story


@pytest.mark.parametrize("command", ["pause", "resume", "handover", "site switch --to b"])
def test_command_waits_once_for_an_absent_etcd_and_changes_nothing(run, command):
    ended = run(Case(command), 1, sequel=Sequel.OUTAGE)
    assert ended.output.count("waiting") == 1
    assert ended.output.endswith(f"{NOTHING}\n")
    assert patience.TIMEOUT_S - 1 < ended.cluster.etcd.waited_s < patience.TIMEOUT_S + 5


def test_restart_goes_ahead_after_a_brief_wait_for_an_absent_etcd(run):
    ended = run(Case("restart", "e1"), 1, sequel=Sequel.OUTAGE)
    assert (ended.exit_code, ended.after["processes"]) == (0, ["start e1", "stop e1"])
    assert ended.cluster.etcd.waited_s < patience.BRIEF_TIMEOUT_S + 2


def test_status_does_not_wait_for_etcd(run):
    assert len(run(Case("status"), 1, sequel=Sequel.OUTAGE).cluster.etcd.are_writes) == 1


def test_interrupted_command_has_its_answer_in_the_json_error(run):
    ended = run(Case("pause", "--json"), 2, Fault.NO_REPLY, Sequel.CTRL_C)
    (line,) = (line for line in ended.output.splitlines() if line.startswith("{"))
    assert re.search(f"{POSSIBLE}.*`kessai status -t ", json.loads(line)["error"]["message"])


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize(
    ("command", "method", "refusal"),
    [
        ("handover a2", "handover", MoveReply(reason="not now")),
        ("site switch --to b", "switch_site", MoveReply(reason="not now")),
        ("upgrade finish", "finish_upgrade", FinishUpgradeReply(refused="not now")),
    ],
)
def test_leader_that_refuses_is_asked_again_only_if_it_was_busy(
    run, command, method, refusal, is_busy
):
    def refuse_once(cluster, patch):
        accept = getattr(Control, method)

        def refuse(*_):
            patch.setattr(Control, method, accept)
            if is_busy:  # with a change of the in-sync sets, which has just ended
                cluster.configure()
            return refusal

        patch.setattr(Control, method, refuse)

    ended = run(Case(command, prepare=refuse_once))
    assert (ended.exit_code == 0, ended.after != ended.before) == (is_busy, is_busy)
    assert POSSIBLE not in ended.output


@pytest.mark.parametrize("command", ["handover a2", "site switch --to b"])
def test_move_that_the_leader_keeps_giving_up_may_still_take_effect(run, command):
    def give_up(cluster, patch):
        cluster.move_leader = lambda successor: MoveReply(started=True)

    ended = run(Case(command, prepare=give_up))
    assert (ended.exit_code, POSSIBLE in ended.output) == (1, True)
    assert ended.cluster.etcd.waited_s < patience.TIMEOUT_S + 2


def test_switch_to_the_active_site_changes_nothing_although_no_leader_serves(run):
    ended = run(Case("site switch", "--to a", prepare=without_site_a))
    assert (ended.exit_code, ended.after) == (1, ended.before)
    assert ended.output.endswith(f"{NOTHING}\n")


def test_switch_to_the_active_site_awaits_its_leader_and_reports_no_change(run):
    def elect_slowly(cluster, patch):
        statuses = cluster.statuses
        cluster.statuses = lambda: statuses() if cluster.etcd.waited_s > 5 else {}

    ended = run(Case("site switch", "--to a --json", prepare=elect_slowly))
    assert (ended.exit_code, ended.cluster.events()) == (0, [])
    assert json.loads(ended.output[ended.output.index("{") :])["changed"] is False


def test_cutover_rejects_an_unknown_step(run):
    ended = run(Case("cutover next", "swap", prepare=before_switch))
    assert (ended.exit_code, ended.after) == (2, ended.before)


@pytest.mark.parametrize("error", [KeyboardInterrupt, ClusterError("no space")])
def test_interrupted_rolling_restart_names_what_is_left(run, error):
    def fail_to_start_b2(cluster, patch):
        def start(_, names):
            if names == ["b2"]:
                raise error
            cluster.running.update(names)

        cluster.start = start

    ended = run(Case("restart", "--rolling a1 b1 b2 b3", prepare=fail_to_start_b2))
    assert ended.exit_code == 1
    assert re.search(r"`kessai restart b2 -t .*`kessai restart --rolling b3 a1 -t ", ended.output)
