"""Terminals of the releases without retention, against a node that has archived their payment.

It needs the repository's history.
"""

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import closing

import grpc
import msgspec
import pytest
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from deploy.local.processes import ProcessCluster
from deploy.state import PROJECT
from kessai_wire import control_pb2 as pb
from kessai_wire.control_pb2_grpc import ControlStub
from node.ledger.horizon import Calendar, read_horizon
from node.ledger.retention import Order
from node.ledger.retention_plan import LAST_KEY, copy_old_rows, plan
from node.ledger.tables import MemoryStorage, Table
from tests.compatibility import releases
from tests.deploy import small
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

DATE, HORIZON = 20200102, 20200103
KEY = f"T1.{DATE}.000001.0200"
PAY = ("pay", "--terminal", "T1", "--deadline", "5")
SALE = (*PAY, "--date", str(DATE), "--stan", "1")
EXITED = "the command exited with"

# The commands wait for 24 hours for a reversal. Its outcome is the same after 5 s.
# Each line of input is a command. It gets a process of its own, which is forked after the imports.
MAIN = f"""
import json, multiprocessing, sys, kessai
for module in ("deploy.cli.pay", "loadtest.cli.pay"):
    try:
        commands = __import__(module, fromlist=["pay"])
    except ImportError:
        continue
    commands._PATIENCE_S = commands._REVERSAL_DEADLINE_S = 5.0
for line in sys.stdin:
    child = multiprocessing.get_context("fork").Process(target=kessai.main, args=[json.loads(line)])
    child.start()
    child.join({LIMIT_S})
    child.kill()
    print("{EXITED}", child.exitcode)
"""
LIBRARY = f"""
import sys, kessai
policy = kessai.RetryPolicy(deadline_ms=5000)
with kessai.Client(sys.argv[1], merchant="SHOP-0001", terminal="T1", journal=".kessai/terminals",
                   retry=policy) as client:
    for call in (client.resume, client.inquire, lambda key: client.refund(key, 1), client.reverse):
        try:
            print(call("{KEY}"))
        except kessai.KessaiError as error:
            print(type(error).__name__)
"""


class Release:
    """Runs a release's code, with its own generated stubs and state."""

    def __init__(self, commit, folder, address):
        self.folder, self.address = folder, address
        folder.mkdir()
        archive = subprocess.check_output(["git", "archive", commit, ":!tests"], cwd=PROJECT)
        subprocess.run(["tar", "x"], input=archive, cwd=folder, check=True)
        tls = "" if commit == releases.FIRST else 'tls = "off"\n'
        (folder / "node.toml").write_text(
            f'cluster = "old"\n{tls}active_site = "a"\ncopies_min = 1\n[[sites]]\nname = "a"\n'
            f'[[sites.nodes]]\nname = "a1"\nterminals = "{address}"\n'
            'peers = "127.0.0.1:17681"\nmetrics = "127.0.0.1:17691"\n[[etcd]]\nname = "e1"\n'
            'place = "a"\nclient = "127.0.0.1:17698"\npeers = "127.0.0.1:17699"\n'
        )
        self._options = {
            "cwd": folder,
            "env": os.environ | {"PYTHONPATH": f"{folder}:{folder / 'proto'}"},
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
            "text": True,
        }
        assert self.python("proto/build_hook.py").returncode == 0
        main = [sys.executable, "-u", "-c", MAIN]
        self._main = subprocess.Popen(main, stdin=subprocess.PIPE, **self._options)

    def python(self, *arguments):
        done = subprocess.run([sys.executable, *arguments], timeout=LIMIT_S, **self._options)
        print(*arguments[2:], f"-> {done.returncode}\n{done.stdout}")
        return done

    def kessai(self, command, *options):
        arguments = [command, "-t", "node.toml", *options]
        print(json.dumps(arguments), file=self._main.stdin, flush=True)
        output = ""
        while EXITED not in output:
            line = self._main.stdout.readline()
            assert line, output
            output += line
        print(*arguments, f"\n{output}")
        printed, _, status = output.partition(EXITED)
        return subprocess.CompletedProcess(arguments, int(status), printed)

    def close(self):
        self._main.communicate()


def archive_all(stub):
    """Delete every record, as the archiver does once it has stored them."""

    def read(table, after, end):
        return dict(stub.Range(pb.RangeRequest(table=table, after=after, end=end)).rows)

    def retain(order):
        reply = stub.Retain(pb.RetainRequest(order=msgspec.json.encode(order)))
        assert not reply.refused
        return reply

    def raised():
        retain(Order(1, HORIZON, calendar))
        copy.put(Table.HORIZON, list(read(Table.HORIZON, "", LAST_KEY).items()))
        return read_horizon(copy).date == HORIZON

    copy, calendar = MemoryStorage(), Calendar(HORIZON, wall_ms() + 100, 100)
    until(raised)
    copy_old_rows(read, HORIZON, copy)
    for step in plan(copy, read_horizon(copy), wall_ms(), Counter()):
        retain(Order(groups=step.groups))
    return lambda: read(Table.RECORD, "", LAST_KEY)


@pytest.fixture
def node(tmp_path):
    topology = small.topology()
    site = replace(topology.sites[0], nodes=topology.nodes[:1])
    limits = replace(topology.limits, test_retention=True)
    topology = replace(topology, sites=(site,), etcd=topology.etcd[:1], copies_min=1, limits=limits)
    with ProcessCluster(topology, tmp_path / "root", owned=True) as cluster:
        cluster.start()
        small.leading(cluster, lambda leader: leader.serving)
        yield topology.nodes[0]


@pytest.fixture
def old(commit, node, tmp_path):
    with closing(Release(commit, tmp_path / commit, node.terminals)) as release:
        yield release


@pytest.mark.parametrize("commit", [releases.FIRST, "a6be0eb", "9fc186a", "e60fadf"])
def test_release_neither_repeats_nor_denies_an_archived_payment(commit, node, old):
    assert old.kessai(*SALE).returncode == 0
    assert old.kessai(*PAY, "--date", str(DATE), "--close").returncode == 0
    with grpc.insecure_channel(node.peers, [("grpc.enable_http_proxy", 0)]) as channel:
        read_records = archive_all(ControlStub(channel))
        assert not read_records()

        is_first = commit == releases.FIRST
        assert old.kessai(*SALE).returncode == 3
        inquiry = old.kessai("inquire", KEY)
        assert inquiry.returncode == (1 if is_first else 3)  # its status for any error
        assert "unknown" in inquiry.stdout
        assert "is not in the ledger" not in inquiry.stdout
        refund = old.kessai(*PAY, "-y", "refund", "--original", KEY)
        assert (refund.returncode, "archived" in refund.stdout) == (2, True)
        assert "kessai reverse" not in refund.stdout
        assert old.kessai(*PAY, "-y", "reversal", "--original", KEY).returncode == 3
        if (old.folder / "proto/kessai_client").exists():
            errors = "OutcomeUnknownError UnavailableError RejectedError OutcomeUnknownError"
            assert old.python("-c", LIBRARY, node.terminals).stdout.split()[-4:] == errors.split()
        if not is_first:
            assert old.kessai("reverse", KEY).returncode == 3
        assert not read_records()
        assert old.kessai(*PAY).returncode == 0  # the terminal is not blocked
