"""Which workers the master admits, for each order in which they can arrive."""

from types import SimpleNamespace

from loadtest.load.distributed import messages
from loadtest.load.distributed.admission import Admission
from loadtest.load.plan import Workers


class Runner:
    """Stands for Locust's master, with places for one local and one remote worker."""

    def __init__(self):
        self.clients, self.members = set(), []
        self.handled, self.refused = [], []
        Admission(self, Workers(1, 1, "127.0.0.1", 0), self.members)

    def handle_message(self, worker, message):
        self.handled.append((worker, message.type))
        if message.type == "client_ready":
            self.clients.add(worker)
        elif message.type == "quit":
            self.clients.remove(worker)

    def send_message(self, kind, data=None, client_id=None):
        if kind == messages.REFUSED:
            self.refused.append(client_id)

    def hear(self, worker, *kinds):
        for kind in kinds:
            self.handle_message(worker, SimpleNamespace(type=kind))


def full_runner():
    runner = Runner()
    runner.hear("local", "client_ready", messages.LOCAL)
    runner.hear("remote", "client_ready", "heartbeat")
    return runner


def test_remote_workers_that_come_first_leave_the_local_one_its_place():
    runner = Runner()
    for worker in ("first", "second", "local"):
        runner.hear(worker, "client_ready", "heartbeat")
    runner.hear("local", messages.LOCAL)
    for worker in ("first", "second"):
        runner.hear(worker, "heartbeat")
    assert (runner.clients, runner.refused) == ({"local", "first"}, ["second"])


def test_locust_hears_from_a_member_but_not_from_a_spare_worker():
    runner = full_runner()
    runner.handled.clear()
    runner.hear("spare", "client_ready", "heartbeat", "stats", messages.HISTORY, "quit")
    runner.hear("remote", "client_ready", "stats")
    assert runner.handled == [("remote", "client_ready"), ("remote", "stats")]
    assert runner.refused == ["spare"]


def test_worker_that_leaves_is_replaced_only_before_the_plan_is_handed_out():
    runner = full_runner()
    runner.hear("remote", "quit")
    runner.hear("second", "client_ready", "heartbeat")
    runner.members += runner.clients
    runner.hear("second", "quit")
    runner.hear("third", "client_ready", "heartbeat")
    assert (runner.members.count("second"), runner.refused) == (1, ["third"])


def test_locustfile_can_be_fetched_without_joining():
    runner = Runner()
    runner.hear("download", "locustfile")
    assert runner.handled == [("download", "locustfile")]
