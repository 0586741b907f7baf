"""Neither Kessai's own pool nor a noisy health check decides a drill, end to end."""

import signal
import subprocess

import pytest

from tests.waiting import until

pytestmark = pytest.mark.soak

DRILL = """\
title = "A fault"
method = [{ do = "command", target = "down" }]
hold_s = %s
load = { %s }
thresholds = { %s }
"""


def run_drill(shop, members, hold_s, load, thresholds):
    shop.write(members)
    shop.drill.write_text(DRILL % (hold_s, load, thresholds))
    done = shop.spawn(*shop.drill_arguments)
    print(done.stdout[-2500:], done.stderr[-1500:])
    return done


# The server has 20 slots. `healthy` connects too, as `psql -c "SELECT 1"` does.
TWENTY_SLOTS = """
    recover_s = 10
    faults = {"down": Commands(
        "touch down", "rm down; sleep 1",
        "test ! -e down && for n in $(seq 20); do flock -n slot$n true && exit; done; false",
    )}
    def __init__(self):
        import fcntl
        time.sleep(0.01)
        for number in range(1, 21):
            self.slot = open(f"slot{number}", "w")
            try:
                return fcntl.flock(self.slot, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                self.slot.close()
        raise ConnectionError("too many connections")
    def close(self):
        self.slot.close()
    usual = pay
    def pay(self, payment):
        time.sleep(0.02)
        return self.usual(payment)
"""


def test_pool_gives_back_the_connections_that_a_backlog_needed(shop):
    done = run_drill(shop, TWENTY_SLOTS, 4, "rate = 10", "resumed_ms = 15000")
    assert done.returncode == 0


ONE_SLOW_CHECK = """
    faults = {"down": Commands("touch slow", "true", "if rm slow; then sleep 10; fi")}
    usual = pay
    def pay(self, payment):
        time.sleep(0.8)
        return self.usual(payment)
"""


def test_one_slow_check_confirms_no_fault_on_a_slow_system(shop):
    thresholds = "max_downtime_ms = 10000"
    done = run_drill(shop, ONE_SLOW_CHECK, 12, "rate = 2", thresholds)
    assert done.returncode == 2


DELAY = """
    faults = {"down": Commands("touch down", "rm down", "true", active="test -e down")}
    def pay(self, payment):
        time.sleep(1.0 if os.path.exists("down") else 0.005)
        if not (payment.is_repeat and payment.id in dict(read_book())):
            book(payment.id, payment.amount)
        return Outcome.APPROVED
"""


def test_delay_within_the_timeout_is_no_outage(shop):
    done = run_drill(shop, DELAY, 12, "rate = 50", "max_downtime_ms = 5000")
    assert done.returncode == 0


# The fault only slows replies for 3 s, which grows the pool. The server drops a connection that
# has been idle for 2 s, and the file reports that as the guide allows: it returns UNKNOWN.
DROPS_IDLE = """
    on_unknown = "give up"
    faults = {"down": Commands("touch down", "rm down", "test ! -e down")}
    def __init__(self):
        self.used_s = time.monotonic()
    def pay(self, payment):
        if time.monotonic() - self.used_s > 2:
            return Outcome.UNKNOWN
        if os.path.exists("down"):
            time.sleep(1.5)
        book(payment.id, payment.amount)
        self.used_s = time.monotonic()
        return Outcome.APPROVED
"""


def test_idle_connections_of_the_pool_turn_no_customer_away(shop):
    shop.write(DROPS_IDLE)
    shop.drill.write_text(
        'title = "A fault"\nload = { rate = 10, constant = true }\n'
        "thresholds = { max_downtime_ms = 15000 }\n"
        'steps = [{ do = "steady", for_s = 0 }, { do = "command", target = "down" },'
        ' { do = "hold", for_s = 3 }, { do = "heal" }, { do = "rate", times = 0.5 },'
        ' { do = "hold", for_s = 8 }]\n'
    )
    done = shop.spawn(*shop.drill_arguments)
    print(done.stdout[-2500:], done.stderr[-1500:])
    assert done.returncode == 0


# `healthy` fails for 0.2 s in every 5 s of the load, as a check of replication lag may.
BLIPS = """
    faults = {"down": Commands("true", "true", "test ! -e lag")}
    usual = pay
    def pay(self, payment):
        outcome = self.usual(payment)
        if len(read_book()) % 100 == 70:
            Path("lag").touch()
            time.sleep(0.2)
            Path("lag").unlink(missing_ok=True)
        return outcome
"""


def test_blip_of_healthy_confirms_no_fault(shop):
    load, thresholds = "rate = 20, constant = true", "max_downtime_ms = 5000"
    assert run_drill(shop, BLIPS, 8, load, thresholds).returncode == 2


# A proxy accepts connections, and answers every payment with an error for 1.5 s.
ERRORS_BRIEFLY = """
    on_unknown = "give up"
    faults = {"down": Commands("touch down off; sleep 1.5; rm down", "rm off", "test ! -e off")}
"""


def test_pace_of_the_pool_hides_no_refusals(shop):
    load = "rate = 50, constant = true"
    done = run_drill(shop, ERRORS_BRIEFLY, 6, load, "max_downtime_ms = 5000, refused_percent = 5")
    assert done.returncode == 1  # 75 of about 1,100 sales fall into the outage


def test_ctrl_c_does_not_wait_for_an_active_that_hangs(shop):
    active = "test -e down && touch asked && sleep 100"
    shop.write(f"faults = {{'down': Commands('touch down', 'rm down', 'true', {active!r})}}")
    shop.write_drill(hold_s=100)
    command = shop.command(*shop.drill_arguments)
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as runner:
        try:
            until((shop.folder / "asked").exists)
            runner.send_signal(signal.SIGINT)
            assert runner.wait(30) == 130
        finally:
            runner.kill()
