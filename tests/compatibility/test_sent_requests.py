"""A drill file of 0.7.0 sends no kind of request that it did not send in that release.

A user may have written `refund` only for `retries`, and have no permission to refund elsewhere.
"""

import json

import pytest

from tests.loadtest.own_system.shop import Shop

EVERY_METHOD = """
on_unknown = "reverse"
faults = {
    "cutover": Commands("touch moved", healthy="true", active="test -e moved"),
    "rollback": Commands("rm moved", healthy="true", active="test ! -e moved"),
    "primary": Commands("touch cut", "rm cut", healthy="test ! -e cut"),
}

def note(self, method, payment, sign):
    with open("methods", "a") as file:
        file.write(f"{method}\\n")
    if (payment.id, sign * payment.amount) not in read_book():
        book(payment.id, sign * payment.amount)
    return Outcome.APPROVED

def pay(self, payment): return self.note("pay", payment, 1)
def reverse(self, payment): return self.note("reverse", payment, -1)
def refund(self, payment): return self.note("refund", payment, -1)
def authorise(self, payment): return self.note("authorise", payment, 0)
def capture(self, payment): return self.note("capture", payment, 1)
"""
# The drills of that release's examples, with shorter steps.
DRILL = """
title = "A drill of 0.7.0"
method = [%s]
steady_s = 0
hold_s = 1
thresholds = { max_downtime_ms = 30000 }
[load]
rate = 50
terminals = 40
%s
"""
REFUNDS = """mix.payment = [
    { service = "credit", weight = 4 },
    { service = "credit", type = "refund", weight = 1 },
]"""
IN_CI, LATER = pytest.mark.soak(ci=True), pytest.mark.soak


@pytest.mark.parametrize(
    ("targets", "mix", "added"),
    [
        pytest.param(["cutover"], "", set(), marks=IN_CI, id="cutover"),
        pytest.param(["cutover", "rollback"], "", set(), marks=LATER, id="rehearsal"),
        pytest.param(["primary"], "", set(), marks=LATER, id="fault"),
        pytest.param(["cutover"], REFUNDS, {"refund"}, marks=LATER, id="refunds"),
    ],
)
def test_drill_calls_only_the_methods_of_its_mix(tmp_path, targets, mix, added):
    shop = Shop(tmp_path)
    shop.write(EVERY_METHOD)
    shop.shorten_quiet_period()
    steps = ", ".join(f'{{ do = "command", target = "{name}" }}' for name in targets)
    shop.drill.write_text(DRILL % (steps, mix))
    done = shop.run(*shop.drill_arguments, "--json")
    assert json.loads(done.stdout)["ruling"] == "pass", done.stderr
    # The trial has always sent one reversal.
    assert set((tmp_path / "methods").read_text().split()) == {"pay", "reverse", *added}
