"""Real file systems fill up under load, and the runbook restores service without a loss."""

import json
import shlex
import ssl
import subprocess
import threading
import urllib.request
from contextlib import closing, contextmanager, suppress

import pytest

from deploy.topology import load
from kessai import Client, KessaiError
from node.ballast import SMALL_MIB
from tests.deploy.runbooks import Checkout, Runbook, prevent_unplanned_failovers
from tests.waiting import until

pytestmark = pytest.mark.soak

ROOT = ".kessai/clusters/renewed"
NODES = ("a1", "a2", "a3", "b1", "b2", "b3")
RELEASE_BALLAST, RESUME, MOVE = 1, 2, 3


class PrivateMounts(Checkout):
    """A checkout whose commands have their own mounts. Closing it ends them and all processes."""

    ballast_mib = 16  # suits the small volumes

    def __init__(self, root):
        super().__init__(root)
        prevent_unplanned_failovers(root)
        isolate = ["unshare", "--map-root-user", "--mount", "--pid", "--fork", "--mount-proc"]
        self._holder = subprocess.Popen(
            [*isolate, "sh", "-c", "echo ready; read _"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._holder.stdout.readline() == b"ready\n"

    def shell(self, script, **options):
        own = f"/proc/{self._holder.pid}/ns"
        enter = f"nsenter --preserve-credentials --user={own}/user --mount={own}/mnt"
        inner = f"cd {self.root}; export KESSAI_BALLAST_MIB={self.ballast_mib}\n{script}"
        command = f"{enter} --pid={own}/pid_for_children bash -eo pipefail -c {shlex.quote(inner)}"
        return super().shell(command, **options)

    def close(self):
        self._holder.communicate()

    def mount(self, path, size):
        self.shell(f"mkdir -p {path}; mount -t tmpfs -o size={size},mode=700 volume {path}")

    def fill(self, *folders):
        self.shell("\n".join(f"! cat /dev/zero >>{each}/filler 2>/dev/null" for each in folders))

    def await_status(self, is_reached):
        """Poll the status. It must never suggest a restore, also not while nodes restart."""

        def poll():
            self.shell("./kessai status --json >status.json || true")
            status = json.loads((self.root / "status.json").read_text())
            print(status["alarms"])
            assert "restore" not in "".join(status["alarms"])
            return status if is_reached(status) else None

        return until(poll, "the status is the expected one")

    def await_outage(self):
        """Wait until full disks have stopped payments, and check how that is reported."""
        status = self.await_status(lambda now: codes(now)[:1] == ["disk-full-outage"])
        first = status["alarm_details"][0]
        assert (first["severity"], first["runbook"]) == ("critical", "docs/operations/disk-full.md")
        assert not any(each and each["damaged"] for each in status["nodes"].values())
        return status


def codes(status):
    return [each["code"] for each in status["alarm_details"]]


@pytest.fixture
def lab(tmp_path):
    with closing(PrivateMounts(tmp_path)) as made:
        yield made


class Terminals:
    """Terminals that pay without a pause, and remember the approvals."""

    def __init__(self, lab):
        lab.shell(f"cp -a {ROOT}/certificates certificates")
        topology = load(lab.root / "deploy/topologies/renewed-3node.toml")
        options = {"journal": lab.root / "journal", "tls": lab.root / "certificates/gateway"}
        addresses = list(topology.terminal_endpoints.values())
        self.clients = [
            Client(addresses, merchant="SHOP", terminal=f"T{number}", **options)
            for number in range(3)
        ]
        self.approved = []
        self._stopping = threading.Event()

    def _pay(self, client):
        while not self._stopping.wait(0.1):
            with suppress(KessaiError):
                self.approved.append((client, client.sale(100, "tok-disk").key))

    @contextmanager
    def paying(self):
        threads = [threading.Thread(target=self._pay, args=(each,)) for each in self.clients]
        for thread in threads:
            thread.start()
        try:
            self.await_approvals()
            yield
        finally:
            self._stopping.set()
            for thread in threads:
                thread.join()

    def await_approvals(self):
        before = len(self.approved)
        until(lambda: len(self.approved) >= before + 20, "payments are approved")

    def check_nothing_is_lost(self, lab):
        assert [key for client, key in self.approved if client.inquire(key) is None] == []
        assert "all 6 agree" in lab.shell("./kessai audit --full")
        print(f"{len(self.approved)} approved payments are all in the ledger")
        for client in self.clients:
            client.close()


def scrape(lab, node, path):
    """Return a page of a node's metrics port."""
    topology = load(lab.root / "deploy/topologies/renewed-3node.toml")
    (address,) = (each.metrics for each in topology.nodes if each.name == node)
    own = lab.root / "certificates/watcher"
    context = ssl.create_default_context(cafile=own / "cluster-ca.pem")
    context.load_cert_chain(own / "certificate.pem")
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )
    with opener.open(f"https://{address}{path}") as response:
        return response.read().decode()


def test_ballast_files_restore_service_when_the_volume_of_every_node_is_full(lab):
    book, volumes = Runbook("disk-full", (), lab), [f"{ROOT}/data/{name}" for name in NODES]
    for volume in volumes:
        lab.mount(volume, "160m")
    lab.shell("./kessai up")
    terminals = Terminals(lab)
    with terminals.paying():
        lab.fill(*volumes)
        assert "16 MiB on" in lab.await_outage()["alarms"][0]

        book.run(RELEASE_BALLAST)
        terminals.await_approvals()  # without any command
        book.run(RESUME)
        lab.await_status(lambda now: codes(now).count("ballast-missing") == len(NODES))

        for volume in volumes:
            lab.shell(f"mount -o remount,size=320m {volume}")
        lab.await_status(lambda now: not now["alarms"])
    terminals.check_nothing_is_lost(lab)


def test_nodes_start_on_full_volumes_and_resume_once_these_are_enlarged_or_replaced(lab):
    book, volumes = Runbook("disk-full", (), lab), [f"{ROOT}/data/{name}" for name in NODES]
    for volume in volumes[:-1]:
        lab.mount(volume, "160m")
    # The directory of b3 is not itself a mount point, so that it can be replaced.
    lab.shell(f"mkdir {ROOT}/data/b3; ./kessai up")
    terminals = Terminals(lab)
    with terminals.paying():
        disks = {name: each["disk_id"] for name, each in lab.await_status(bool)["nodes"].items()}
        lab.fill(*volumes[:-1])
        lab.await_outage()
        lab.shell("./kessai down")
        said = lab.shell("./kessai up 2>&1 >/dev/null", status=1)
        assert "\nError: the disks of a1, a2, a3, b1, b2 are full" in said
        assert "restore" not in said.partition("\nError")[2]
        assert lab.await_outage()["nodes"]["a1"]["role"] == "halted"
        assert "kessai_disk_full 1.0" in scrape(lab, "a1", "/metrics")
        assert scrape(lab, "a1", "/healthz") == "OK\n"

        book.run(MOVE)
        for volume in volumes[:-1]:
            lab.shell(f"mount -o remount,size=320m {volume}")
        terminals.await_approvals()
        status = lab.await_status(lambda now: not now["alarms"])
    assert {name: each["disk_id"] for name, each in status["nodes"].items()} == disks
    terminals.check_nothing_is_lost(lab)


def test_runbook_restores_service_when_nodes_logs_and_etcd_share_a_full_volume(lab):
    book = Runbook("disk-full", (), lab)
    lab.ballast_mib = SMALL_MIB  # the default of a local cluster
    lab.mount(ROOT, "1500m")
    lab.shell("./kessai up")
    terminals = Terminals(lab)
    with terminals.paying():
        # Like a runaway log, it also takes whatever a restarting process frees.
        lab.shell(
            f"(while [ ! -e stop ]; do cat /dev/zero >>{ROOT}/filler || sleep 0.2; done; rm stop) "
            ">/dev/null 2>&1 &"
        )
        lab.await_outage()
        lab.shell("./kessai stop e1 e2")  # as when they fail to write
        lab.await_outage()
        assert "\nError: the disk is full" in lab.shell("./kessai up", status=1)
        (lab.root / "stop").touch()
        until(lambda: not (lab.root / "stop").exists(), "the volume is no longer being filled")

        book.run(RELEASE_BALLAST)
        book.run(RESUME)
        terminals.await_approvals()
    terminals.check_nothing_is_lost(lab)
