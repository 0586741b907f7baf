"""Writes the files that a user of a model would write, and runs Kessai's commands on them."""

import json
import math
import socketserver
import threading
import time
from contextlib import contextmanager

from tests.loadtest.own_system.truth.cases import WITH_COMMANDS

_LINK = """\
import asyncio, json, socket

def ask(*request):
    with socket.create_connection(("127.0.0.1", {port})) as line:
        line.sendall(json.dumps(request).encode() + b"\\n")
        return json.loads(line.makefile().readline())

async def ask_async(*request):
    reader, writer = await asyncio.open_connection("127.0.0.1", {port})
    try:
        writer.write(json.dumps(request).encode() + b"\\n")
        return json.loads(await reader.readline())
    finally:
        writer.close()
"""
_CONTROL = 'exec 3<>/dev/tcp/127.0.0.1/{port}; echo "[\\"$1\\"]" >&3; read -r s <&3; exit "$s"\n'

_SYSTEM = """\
import asyncio
from concurrent.futures import ThreadPoolExecutor

from link import ask, ask_async
from kessai import Commands, Outcome, Reply, System, WithAccounts, WithPreparation, WithTotals

THREAD = ThreadPoolExecutor(1)
FIELDS = "id", "amount", "terminal", "account", "original_id", "prepared", "is_repeat"

def ask_on_thread(*request):
    return asyncio.get_running_loop().run_in_executor(THREAD, ask, *request)

def check(answer):
    if isinstance(answer, dict) and "error" in answer:
        raise type(answer["error"], (Exception,), {{}})("a secret")
    return answer

def to_reply(answer):
    is_approved, reference = check(answer)
    outcome = Outcome.APPROVED if is_approved else Outcome.DECLINED
    return Reply(outcome, reference) if {has_references} else outcome

class Shop({bases}):
    on_unknown = "{policy}"
    settle_s = {settle_s}
    server = None
    has_looked = False
    faults = {{
        "fail": Commands("bash ctl fail", "bash ctl repair", "bash ctl healthy"),
        "cutover": Commands("bash ctl cutover", "", "bash ctl healthy", "bash ctl serves_new"),
        "rollback": Commands("bash ctl rollback", "", "bash ctl healthy", "bash ctl serves_old"),
    }}
"""
_SENDING = """
    {define} {method}(self, payment):
        if self.server is None:
            self.server = {ask}("connect")
        fields = {{name: getattr(payment, name) for name in FIELDS}}
        return to_reply({ask}("send", self.server, "{method}", fields))
"""
_CHARGES = """
    def charges(self, prefix):
        return ask("charges", prefix)
"""
_LOOK_UP = """
    def look_up(self, id):
        is_first, self.has_looked = not self.has_looked, True
        return check(ask("look_up", id, is_first))
"""
_OPTIONAL = {
    "accounts": """
    {define} open_account(self, account, balance):
        {ask}("open_account", account, balance)

    {define} balance(self, account):
        return {ask}("balance", account)
""",
    "totals": """
    {define} totals(self):
        return {ask}("totals")
""",
    "preparation": """
    {define} prepare(self, payment):
        return payment.id
""",
}
_CLIENTS = {
    "blocking": {"define": "def", "ask": "ask"},
    "asynchronous": {"define": "async def", "ask": "await ask_async"},
    "one thread": {"define": "async def", "ask": "await ask_on_thread"},
}
_COMMANDS = {"fault": ["fail"], "cutover": ["cutover"], "rollback": ["cutover", "rollback"]}
_RATE = 30


def _declare_settle_s(case):
    """A user raises it only if the trial says so."""
    return math.ceil(case.lag_s) if case.has("a list that lags") and case.lag_s > 9 else 1


def _to_source(case):
    optional = [name for name in _OPTIONAL if case.has(name)]
    methods = ["pay"]
    methods += ["reverse"] if case.policy == "reverse" else []
    methods += ["refund"] if case.has("refunds") else []
    methods += ["authorise", "capture"] if case.has("captures") else []
    parts = [
        _SYSTEM.format(
            bases=", ".join(["System", *(f"With{name.title()}" for name in optional)]),
            policy=case.policy,
            settle_s=_declare_settle_s(case),
            has_references=case.has_references,
        ),
        *(_SENDING.format(method=method, **_CLIENTS[case.client]) for method in methods),
        *(_OPTIONAL[name].format(**_CLIENTS[case.client]) for name in optional),
        _LOOK_UP if case.has("look_up") else _CHARGES,
    ]
    return "".join(parts)


def _to_mix(case):
    weights = {"sale": 5}
    weights |= {"refund": 2} if case.has("refunds") else {}
    weights |= {"authorisation": 1, "capture": 1} if case.has("captures") else {}
    rows = (f'{{service="credit", type="{kind}", weight={n}}}' for kind, n in weights.items())
    return f"payment = [{', '.join(rows)}]"


def _to_drill(case):
    load = f"load = {{ rate = {_RATE}, terminals = 40, mix.{_to_mix(case)} }}"
    if case.script:
        return f'title = "A drill"\n{load}\n{case.script}'
    steps = ", ".join(f'{{do="command", target="{name}"}}' for name in _COMMANDS[case.run])
    return f"""
        title = "A drill"
        method = [{steps}]
        hold_s = {12 if case.run == "fault" else 5}
        {load}
        thresholds.max_downtime_ms = {1000 * case.limit_s}
        {"thresholds.refused_percent = 30" if case.allows_refusals else ""}
    """


def run_case(case, shop, run):
    """Return the result in JSON. `run` is the shop's way to run a command."""

    def run_for_json(*arguments):
        done = run(*arguments, "--system", shop.path, "--json")
        (shop.folder / "output.txt").write_text(done.stderr)
        assert done.returncode in (0, 1, 2), done.stderr
        result = json.loads(done.stdout)
        ruling = ("pass", "fail", "inconclusive")[done.returncode]
        return result.get("runs", [result])[0] | {"ruling": ruling}

    shop.path.write_text(_to_source(case))
    seed = f"--seed={case.seed}"
    if case.run == "retries":
        return run_for_json("drill", "run", "retries", seed)
    if case.run in WITH_COMMANDS:
        shop.drill.write_text(_to_drill(case))
        return run_for_json("drill", "run", shop.drill, "--confirm=shop", seed)
    mix = shop.folder / "mix.toml"
    mix.write_text(_to_mix(case))
    traffic = f"--rate={_RATE}", "--duration=15", "--terminals=20", f"--mix={mix}", seed
    limits = "--max-refused-percent=30", "--max-error-percent=30", "--max-p99-ms=5000"
    result = run_for_json("load", *traffic, *limits, "--verify")
    if case.run == "load":
        return result
    time.sleep(65)  # the model's keys and bookings expire with time
    return run_for_json("verify", "latest", *["--resend"] * (case.policy == "retry"))


@contextmanager
def serving(model, folder):
    """Let the files in a folder reach a model from other processes."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            if line := self.rfile.readline():
                self.wfile.write(json.dumps(model.handle(*json.loads(line))).encode() + b"\n")

    class Server(socketserver.ThreadingTCPServer):
        request_queue_size = 1024

    with Server(("127.0.0.1", 0), Handler) as server:
        port = server.server_address[1]
        (folder / "link.py").write_text(_LINK.format(port=port))
        (folder / "ctl").write_text(_CONTROL.format(port=port))
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()
