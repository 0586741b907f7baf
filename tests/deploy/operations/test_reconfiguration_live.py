"""`kessai reconfigure` under load, on this machine and on test hosts."""

import json
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from deploy.state import PROJECT
from tests.deploy.hosts.lab import RELAXED_TIMINGS, Lab, one_site
from tests.deploy.runbooks import Checkout
from tests.postgres_server import PostgresServer
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak


@contextmanager
def paying(address, tls, folder, wrap=lambda *words: words):
    """Pays throughout the block, and fails unless every payment is approved and in the ledger."""
    script = PROJECT / "tests/deploy/steady_terminal.py"
    command = wrap(sys.executable, "-P", script, address, tls / "gateway", folder / "journal")
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as load:
        assert load.stdout.readline() == "paying\n"
        yield
        print(load.communicate(timeout=LIMIT_S)[0])
        assert load.returncode == 0


@pytest.fixture
def local(tmp_path):
    """A cluster under load, started from old.toml, with etcd authentication."""
    with closing(Checkout(tmp_path)) as checkout:
        text = (tmp_path / "deploy/topologies/one-site-3node.toml").read_text()
        (tmp_path / "old.toml").write_text(text + RELAXED_TIMINGS)
        checkout.shell(
            "./kessai up -t old.toml; ./kessai init --etcd-auth; ./kessai status --wait 5m"
        )
        tls = tmp_path / ".kessai/clusters/one-site/certificates"
        with paying(f"{checkout.host}:7101", tls, tmp_path):
            yield checkout
        checkout.shell("./kessai status --wait 5m; ./kessai audit")


def test_load_and_restore_commands_use_the_new_address_of_a_moved_node(tmp_path):
    with closing(Checkout(tmp_path)) as checkout:
        text = (tmp_path / "deploy/topologies/one-site-3node.toml").read_text() + RELAXED_TIMINGS
        text = text.replace('"one-site"', '"renewed"')  # the default cluster
        (tmp_path / "old.toml").write_text(text)
        (tmp_path / "new.toml").write_text(text.replace(":7203", ":7209"))
        checkout.shell("./kessai up -t old.toml; ./kessai status --wait 5m")
        assert "authentication is enabled" in checkout.shell("./kessai init --etcd-auth")
        checkout.shell("./kessai reconfigure --to new.toml; ./kessai status --wait 5m")
        checkout.shell("./kessai load -t old.toml --duration 3 --verify")
        checkout.shell('./kessai backup run --to b --once -r "$(./kessai backup keygen key)"')
        checkout.shell("./kessai down; ./kessai backup restore b -i key --replace")
        assert ":7209" in checkout.shell("./kessai up")


def test_copies_min_is_raised_and_lowered_under_load_and_during_an_outage(tmp_path):
    with closing(Checkout(tmp_path)) as checkout:
        shell = checkout.shell
        text = (tmp_path / "deploy/topologies/renewed-3node.toml").read_text()
        text = text.replace('mode = "automatic"', 'mode = "manual"')
        for copies in (2, 3):
            edited = text.replace("copies_min = 2", f"copies_min = {copies}")
            (tmp_path / f"{copies}.toml").write_text(edited)
        shell("./kessai up -t 2.toml; ./kessai down")
        assert "kessai reconfigure" in shell("./kessai up -t 3.toml", status=1)
        assert "site failover is manual" in shell("./kessai up; ./kessai status --wait 5m")
        assert "`switching.mode` is" in shell("./kessai status -t renewed-3node --check", status=1)
        tls = tmp_path / ".kessai/clusters/renewed/certificates"
        with paying(f"{checkout.host}:7101", tls, tmp_path):
            for file in ("3.toml", "2.toml", "3.toml"):
                assert "`copies_min` is" in shell(f"./kessai status -t {file}")
                shell(f"./kessai reconfigure -t {file} --to {file}")
                assert "not the running topology" not in shell(f"./kessai status -t {file}")
        shell("./kessai stop b1 b2 b3; ! ./kessai pay --amount 1")
        shell("./kessai reconfigure --to 2.toml; ./kessai pay --terminal T2 --amount 1")
        assert "cannot be met" in shell("./kessai reconfigure --to 3.toml", status=1)
        assert "2.toml was edited" in shell("cp 3.toml 2.toml; ./kessai status")
        shell("./kessai up; ./kessai status --wait 5m; ./kessai audit")


def kill_at(checkout, step):
    command = ["./kessai", "reconfigure", "--to", "new.toml"]
    with subprocess.Popen(command, cwd=checkout.root, stdout=subprocess.PIPE, text=True) as process:
        assert any(step in line for line in process.stdout)
        process.kill()


def test_a_lost_node_and_etcd_member_are_replaced_at_a_new_address(local):
    cluster = local.cluster("one-site")
    cluster.kill(["a3", "e3"])
    cluster.replace_disk("a3")
    local.shell("sed -E '/:7.03/s/127[.]1[.]/127.2./' old.toml > new.toml")
    local.shell("until ./kessai status; do :; done")
    kill_at(local, "add e3")
    assert "[1/" not in local.shell("./kessai reconfigure --to new.toml")
    local.shell("./kessai handover a3; ./kessai pay --service credit --amount 1")
    assert "127.2." in local.shell("./kessai etcdctl member list")
    assert "nothing to change" in local.shell("./kessai reconfigure --to new.toml")
    refusal = local.shell("./kessai reconfigure -t old.toml --to new.toml", status=1)
    assert "not the running one" in refusal


def test_reconfigure_replaces_the_leader_node_after_an_interrupted_attempt_is_undone(local):
    """After an interrupted `reconfigure` is reverted, a new one can replace the leader node."""
    local.shell("sed -E 's/a1/a4/; s/:7([123])01/:7\\104/' old.toml > new.toml")
    kill_at(local, "restart")
    assert "unfinished change" in local.shell("./kessai reconfigure --to old.toml", status=1)
    local.shell("./kessai reconfigure --to old.toml --instead; ./kessai handover a1")
    local.shell("./kessai reconfigure --to new.toml")
    users = local.shell("./kessai etcdctl user list")
    assert "node a4" in users
    assert "node a1" not in users


def test_etcd_grows_to_five_members_and_shrinks_to_three(local):
    text = (local.root / "old.toml").read_text()
    for n in (4, 5):
        text += f'[[etcd]]\nname = "e{n}"\nplace = "a"\n'
        text += f'client = "{local.host}:740{n}"\npeers = "{local.host}:750{n}"\n'
    (local.root / "new.toml").write_text(text)
    for file, members in (("new.toml", 5), ("old.toml", 3)):
        local.shell(f"./kessai reconfigure --to {file}")
        assert local.shell("./kessai etcdctl member list").count(", started,") == members


def test_reconfigure_replaces_an_unreachable_host_with_a_spare_under_load(tmp_path):
    with Lab(tmp_path, ["h1", "h2", "h3", "spare"]) as lab:
        lab.install(one_site())
        (tmp_path / "new.toml").write_text(one_site(["h1", "h2", "spare"]))
        assert "spare" in lab.kessai("reconfigure", "--to", "new.toml", check=False).stderr
        lab.run("scp", "bundle/kessai.deb", "admin@spare:")
        lab.run("ssh", "admin@spare", "sudo", "apt-get", "install", "-y", "./kessai.deb")
        with paying("h1:7101", tmp_path / "certificates", tmp_path, lab.command):
            lab.set_link("h3", "down")
            lab.run(
                "sh", "-c", "until kessai status -t topology.toml | grep 'not in sync'; do :; done"
            )
            print(lab.kessai("reconfigure", "--to", "new.toml").stdout)
            (tmp_path / "new.toml").rename(lab.topology_file)
            lab.await_healthy()
            lab.kessai("handover", "a3")
        lab.kessai("audit")
        auth = lab.run("kessai", "etcdctl", "-t", "topology.toml", "auth", "status", "-w", "json")
        assert json.loads(auth.stdout)["enabled"]


def test_a_node_on_postgres_moves_and_gets_a_certificate_for_its_address(tmp_path):
    """`kessai reconfigure` moves a PostgreSQL-backed node to a new IP address under TLS traffic."""
    with PostgresServer(tmp_path / "database") as server, closing(Checkout(tmp_path)) as checkout:
        text = (tmp_path / "deploy/topologies/postgres-3node.toml").read_text()
        table = f'[postgres]\ndsn = "{server.dsn()}"\ndurability = "provider"'
        (tmp_path / "old.toml").write_text('tls = "./tls"\n' + text.replace("[postgres]", table))
        checkout.shell("./kessai up -t old.toml; ./kessai status --wait 5m")
        checkout.shell("sed -E '/:7[123]01/s/127[.]1[.]/127.2./' old.toml > new.toml")
        with paying(f"{checkout.host}:7101", tmp_path / "tls", tmp_path):
            assert "start a1" in checkout.shell("./kessai reconfigure --to new.toml")
        checkout.shell("./kessai status --wait 5m")
