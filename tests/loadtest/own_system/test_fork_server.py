"""Jobs that share Python's start-up share nothing else."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from deploy.inputs.values import InputError
from loadtest.own_system.books import jobs
from tests.loadtest.own_system.shop import is_alive
from tests.waiting import LIMIT_S, until

pytestmark = pytest.mark.soak

LEAVES_TRACES = """
import random
assert "TRACE" not in os.environ
os.environ["TRACE"] = "1"
print("noise")
book(random.random(), os.getppid())
"""


def load(shop, members="", within_s=LIMIT_S):
    return jobs.run(jobs.Job(str(shop.write(members)), ""), within_s)


def booked_pids(shop):
    book = shop.folder / "book"
    return {int(pid) for pid in book.read_text().split()[1::2]} if book.exists() else set()


def test_job_is_unaffected_by_earlier_ones_that_changed_ended_or_hung_their_process(shop):
    with jobs.sharing_start_up():
        load(shop, LEAVES_TRACES)
        with pytest.raises(InputError, match="ended its process"):
            load(shop, "os._exit(0)")
        with pytest.raises(InputError, match="did not return"):
            load(shop, "time.sleep(600)", within_s=0)
        load(shop, LEAVES_TRACES)
    (server,) = booked_pids(shop)
    assert len(shop.bookings()) == 2
    assert not is_alive(server)


def test_server_that_was_killed_between_jobs_is_replaced(shop):
    with jobs.sharing_start_up():
        load(shop, LEAVES_TRACES)
        (server,) = booked_pids(shop)
        os.kill(server, signal.SIGKILL)
        until(lambda: not is_alive(server))
        assert load(shop).file.name == "shop"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_job_and_what_it_started_end_with_the_command(shop, number):
    path = shop.write("os.system('echo shell $$ >book; exec sleep 600')")
    program = f"import {jobs.__name__} as jobs; jobs.run(jobs.Job({str(path)!r}, ''), 600)"
    with subprocess.Popen([sys.executable, "-c", program]) as command:
        until(lambda: booked_pids(shop))
        started = psutil.Process(command.pid).children(recursive=True)
        command.send_signal(number)
    until(lambda: not any(is_alive(process.pid) for process in started))


def test_job_and_what_it_started_end_with_the_server(shop):
    script = "echo job $PPID shell $$ >book; kill -9 {os.getppid()}; exec sleep 600"
    with pytest.raises(InputError, match="ended its process"):
        load(shop, f"os.system(f{script!r})")
    job, shell = booked_pids(shop)
    until(lambda: not is_alive(job) and not is_alive(shell))
