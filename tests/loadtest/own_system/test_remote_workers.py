"""A master and two workers, each with its own network namespace, file and secret."""

import json
import re
import shlex
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from deploy.state import PROJECT, STATE
from tests.loadtest.load.test_load_results import running
from tests.loadtest.load.test_remote_workers import ADDRESSES, WORKERS, Lan, has_approvals
from tests.loadtest.own_system.results import affected
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

PLANTS_FAULTS = """
    on_unknown = "give up"
    timeout_s = 30
    def __init__(self):
        os.chdir(os.environ["ACCOUNT"])
    def pay(self, payment):
        assert os.environ["TOKEN"].startswith("hunter2"), os.environ["TOKEN"]
        bookings = {"7": 0, "9": 2}.get(payment.id[-1], 1)
        for _ in range(bookings):
            book(payment.id, payment.amount)
        with open(f"booked-{bookings}", "a") as planted:
            planted.write(f"{os.environ['TOKEN']}\\n")
        return Outcome.APPROVED
"""


@contextmanager
def distributed(shop, *options, edit="", variables=(), mistypes=False):
    """Run the printed command on both workers. `edit` and `variables` change the second one."""
    source = shop.write(PLANTS_FAULTS).read_text()
    usual = "--rate=60", "--duration=4", "--terminals=10", "--verify", "--json"
    remote = "--remote-workers=2", f"--master-host={ADDRESSES['master']}"
    with ExitStack() as stack:
        lan = Lan(stack)

        def start(host, *command):
            own = "env", f"--chdir={PROJECT}", f"TOKEN=hunter2-{host}", f"ACCOUNT={shop.folder}"
            return stack.enter_context(running(lan.on(host, *own, *command), shop.folder / host))

        for host in ("master", *WORKERS):
            (shop.folder / host).mkdir()
        master = start(
            "master", *shop.command("load", "--system", shop.path, *usual, *remote, *options)
        )
        printed = until(lambda: re.search(r"^  (.* --worker .*)shop.py\n", said(shop), re.M))[1]
        if mistypes:
            assert start("w1", *shlex.split(f"{printed}typo.py")).wait(LIMIT_S) == 2
        workers = []
        for host, added, extra in zip(WORKERS, ("", edit), ((), variables), strict=True):
            copy = shop.folder / host / "copy.py"
            copy.write_text(source + added)
            workers.append(start(host, *extra, *shlex.split(f"{printed}{copy}")))
        yield master, workers
        until(lambda: not lan.processes_on("master", *WORKERS), "nothing is left running")
    for run in (shop.state / "load").iterdir():
        for log in STATE.glob(f"system-logs/{run.name}-*"):
            log.unlink()


def said(shop, host="master"):
    return (shop.folder / host / "stderr").read_text()


def result_of(shop):
    return json.loads((shop.folder / "master/stdout").read_text())


@pytest.mark.parametrize("options", [(), ("--profile=ramp", "--peak=90", "--processes=1")])
def test_planted_losses_and_duplicates_are_counted_exactly(shop, options):
    shop.shorten_quiet_period()
    with distributed(shop, *options, mistypes=not options) as (master, _):
        assert master.wait(2 * LIMIT_S) == 1, said(shop)
    result = result_of(shop)
    for checker, bookings in (("missing_charge", 0), ("extra_charge", 2)):
        planted = (shop.folder / f"booked-{bookings}").read_text().split()
        assert affected(result)[checker] == len(planted)
        assert set(planted) >= {"hunter2-w1", "hunter2-w2"}
    for file in Path(result["evidence"]).iterdir():
        assert b"hunter2" not in file.read_bytes()


def test_worker_with_another_file_is_refused_before_it_runs_that(shop):
    with distributed(shop, edit="open('ran', 'w')") as (master, workers):
        assert (master.wait(LIMIT_S), workers[1].wait(LIMIT_S)) == (2, 1)
    for host in ("master", "w2"):
        assert "has another version of the system's file" in said(shop, host)
    assert not (shop.folder / "w2/ran").exists()


def test_worker_with_a_wrong_secret_stops_the_run_and_keeps_the_secret(shop):
    with distributed(shop, variables=["TOKEN=swordfish"]) as (master, workers):
        assert (master.wait(LIMIT_S), workers[1].wait(LIMIT_S)) == (2, 1)
    assert "its trial payment was not approved (AssertionError)" in said(shop)
    assert "swordfish" not in said(shop)


def test_worker_that_pays_into_another_account_causes_no_loss(shop):
    shop.shorten_quiet_period()
    with distributed(shop, variables=[f"ACCOUNT={shop.folder}/w2"]) as (master, _):
        assert master.wait(2 * LIMIT_S) == 2
    assert "no payment of 1 of the 2 workers is listed" in result_of(shop)["reason"]


def test_lost_worker_causes_neither_a_loss_nor_a_pass(shop):
    with distributed(shop, "--duration=1h") as (master, workers):
        until(lambda: has_approvals(shop.state))
        workers[1].kill()
        assert master.wait(LIMIT_S) == 2
    result = result_of(shop)
    assert (result["ruling"], result["findings"]) == ("inconclusive", [])
    assert "was lost" in result["unfinished"]
    later = shop.run("verify", result["evidence"], "--system", shop.path)
    assert later.returncode == 2
    assert "finish" in later.stderr
