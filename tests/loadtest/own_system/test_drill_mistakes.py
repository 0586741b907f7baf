"""`kessai drill run --system` names each mistake in a system or its file, end to end."""

import pytest

KEYS_STAY_BEHIND = """
    faults = {"down": Commands("touch down promoted", "rm down", "test ! -e down")}
    def pay(self, payment):
        key = f"key-{os.path.exists('promoted')}-{payment.id}"
        if not os.path.exists(key):
            Path(key).touch()
            book(payment.id, payment.amount)
        return Outcome.APPROVED
"""


def answer_if(condition, reply):
    """Return a `pay` that books nothing while the condition holds."""
    return f"usual = pay\ndef pay(s, payment): return {reply} if {condition} else s.usual(payment)"


@pytest.mark.soak
@pytest.mark.parametrize(
    ("members", "status", "words"),
    [
        ("", 0, "have the right charge"),
        ("del charges", 2, "no method charges"),
        ("def charges(self, p): return []", 3, "lists nothing"),
        (
            "def charges(self, p): return [e for e in read_book() if e[0].startswith(p)][:20]",
            2,
            "one page",
        ),
        (
            "def charges(self, p): return read_book() if len(read_book()) < 9 else 1 / 0",
            2,
            "ZeroDivisionError",
        ),
        (answer_if("payment.terminal == 7", "None"), 3, "pay returned None"),
        (
            answer_if("os.path.exists('down')", "Outcome.APPROVED"),
            1,
            " lost.",
        ),
        (
            answer_if("os.path.exists('down')", "Outcome.DECLINED"),
            1,
            "error rate",
        ),
        ("faults = {'down': Commands('true', 'true', 'true')}", 2, "no effect observed"),
        (
            "usual = pay\ndef pay(self, payment):\n"
            "    if payment.is_repeat and payment.id in dict(read_book()):\n"
            "        return Outcome.UNKNOWN\n"
            "    return self.usual(payment)",
            2,
            "would still be retrying",
        ),
        (
            answer_if("payment.is_repeat and payment.id in dict(read_book())", "Outcome.DECLINED"),
            1,
            "declined when sent again",
        ),
        (KEYS_STAY_BEHIND, 1, "charged twice"),
        ("def __init__(self): __import__('signal').signal(1, 1)", 3, "connecting raised"),
        (
            "faults = {'down': Commands('touch down', 'rm down; false', 'test ! -e down')}",
            2,
            "STILL BE ACTIVE",
        ),
    ],
    ids=[
        *("correct", "no list", "empty list", "one page", "list breaks", "returns None later"),
        *("loses payments", "outage as declines", "fault does nothing"),
        *("known id gets an error", "known id is declined", "standby lacks the keys"),
        *("needs the main thread", "repair fails"),
    ],
)
def test_only_a_correct_system_and_file_pass_a_drill(shop, members, status, words):
    shop.shorten_quiet_period()
    shop.write(members)
    done = shop.run(*shop.drill_arguments)
    assert (done.returncode, shop.is_down) == (status, False), done.stdout + done.stderr
    assert words in (done.stderr if status == 3 else done.stdout).splitlines()[-1]
