"""Exercises on real processes, resolved from a second terminal or by their model solutions."""

import json
import re
import signal
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.error import URLError
from urllib.request import ProxyHandler, build_opener

import pytest

from deploy.state import PROJECT
from loadtest.drills.definition.drill import list_exercises
from tests.deploy.runbooks import command_blocks
from tests.live_demo import list_leftovers, live_demo
from tests.ports import free_port
from tests.waiting import until

SELECT = "export KESSAI_TOPOLOGY=exercise\n"


@contextmanager
def paged(checkout, arguments):
    """Start an exercise, and yield it once its trainee is paged. Nothing may outlive it."""
    with live_demo(checkout, f"./kessai drill run {arguments}") as exercise:
        exercise.read_until("ends it early")
        yield exercise
    assert not list_leftovers(checkout)


def fetch(url):
    with suppress(URLError):  # the console prints its address just before it listens
        return build_opener(ProxyHandler({})).open(url).read()
    return None


def read_evidence(exercise):
    folder = Path(re.search(r"  evidence: (.*)", exercise.output)[1])
    return folder, json.loads((folder / "verdict.json").read_text())


@pytest.mark.soak
@pytest.mark.parametrize("name", list_exercises())
def test_model_solution_passes(checkout, name):
    with paged(checkout, f"{name} --solve") as exercise:
        assert exercise.end(None) == 0
    folder, verdict = read_evidence(exercise)
    debrief = verdict["debrief"]
    assert (debrief["has_resumed"], debrief["lost"]) == (True, [])
    assert bool(debrief["actions"]) == bool(debrief["recovery_s"]) == (name != "false-alarm")
    assert not (debrief["actions"] and debrief["actions"][-1].get("error"))
    checkout.shell(f"./kessai verify {folder}")


@pytest.mark.soak
@pytest.mark.parametrize("name", list_exercises())
def test_doing_nothing_passes_only_the_false_alarm(checkout, name):
    # Long enough for every wait of the coordinators, and for the power to return.
    text = (PROJECT / f"loadtest/drills/exercises/{name}.toml").read_text()
    text = text.replace('  "on-call",', '  { do = "on-call", within_s = 20 },')
    text = text.replace("for_s = 120", "for_s = 8").replace("at_least_s = 90", "at_least_s = 5")
    (checkout.root / "mine.toml").write_text(text)
    with paged(checkout, "mine.toml --blind") as exercise:
        screen = exercise.output
        files = sorted(path.name for path in checkout.root.glob(".kessai/runs/exercise/harm/*"))
        (hidden,) = checkout.root.glob(".kessai/evidence/.blind-*/*")
        assert exercise.end(None) == (0 if name == "false-alarm" else 1)
    assert re.fullmatch(
        r"Preparing the exercise.*\n(.*etcd.*\n)*\n\S+ JST  PAGE  KessaiDown: No node of "
        r"exercise accepts payments\n\nYou are on call.*\n.*\n.*\nThe runbooks .*\n"
        r"The exercise ends .*\n",
        screen,
    )
    disks = [f"{site}{number}.disk" for site in "ab" for number in "123"]
    assert files == [*disks, "commands.ndjson", "handed-over", "power.json"]
    assert re.fullmatch(r"[\d-]+exercise", hidden.name)
    _, verdict = read_evidence(exercise)
    debrief = verdict["debrief"]
    assert debrief["lost"] == debrief["actions"] == []
    assert debrief["has_resumed"] == (debrief["turned_away"] == 0) == (name == "false-alarm")
    assert "You changed nothing." in exercise.output


@pytest.mark.soak(ci=True)
def test_needless_forced_failover_lists_exactly_what_the_ledgers_lack(checkout):
    with paged(checkout, "standby-behind --blind") as exercise:
        assert "expects it back in" in checkout.shell(f"{SELECT}./kessai up", status=1)
        force = "./kessai site switch --to b --allow-data-loss"
        checkout.shell(f"{SELECT}{force} --dry-run; {force} --confirm b --confirm-off a")
        assert exercise.end(None) == 1
    folder, verdict = read_evidence(exercise)
    lines = [json.loads(n) for f in folder.glob("history-*") for n in f.read_text().splitlines()]
    requests = {line["key"]: line["request"] for line in lines if line["kind"] == "intent"}
    heard = [n for n in lines if n["kind"] == "heard" and n["result"] in ("ok", "declined")]
    rows = (folder / "ledger-b1.ndjson").read_text().splitlines()
    lost = {
        n["key"]: n["result"]
        for n in heard
        if not any(n["key"] in row and n["reply"]["rrn"] in row for row in rows)
    }
    debrief = verdict["debrief"]
    assert lost
    assert sorted(each["key"] for each in debrief["lost"]) == sorted(lost)
    approved = sum(requests[key].get("amount_minor", 0) for key in lost if lost[key] == "ok")
    assert sum(each["amount"] for each in debrief["lost_sums"]) == approved
    refused, forced = debrief["actions"]
    assert "no power" in refused["error"]
    assert (forced["site"], "--confirm-off" in forced["command"]) == ("b", True)
    checkout.shell(f"./kessai verify {folder}; ./kessai report latest", keep_going=True)
    page = (checkout.root / "report.html").read_text()
    assert all(key in page for key in lost)
    assert "手順書の対処" in page


@pytest.mark.soak
def test_runbook_commands_and_the_console_work_and_down_gives_the_debrief(checkout):
    with paged(checkout, "forgotten-pause") as exercise:
        assert "site switch --to b" in checkout.shell(f"{SELECT}./kessai status", status=1)
        checkout.shell(f"{SELECT}./kessai events; ./kessai logs b1; ./kessai restart b3")
        checkout.shell(f"{SELECT}./kessai etcdctl member list")
        assert "no power" in checkout.shell(f"{SELECT}./kessai new-disk a1 --force", status=1)
        with live_demo(checkout, f"./kessai console -t exercise --port {free_port()}") as console:
            url = re.search(r"http://\S+", console.read_until("http://"))[0]
            assert b"exercise" in until(lambda: fetch(url))
        assert "has stopped" in checkout.shell(f"{SELECT}./kessai down")
        assert exercise.end(None) == 1
    assert "It started b3." in exercise.output
    assert "No payment was lost." in exercise.output


@pytest.mark.soak
@pytest.mark.parametrize(
    ("moments", "status", "told"),
    [
        (["starting the nodes"], 130, "before anybody was paged"),
        (["power-off"], 130, "before anybody was paged"),
        (["ends it early"], 1, "No payment was lost"),
        (["ends it early", "The exercise is over"], 130, "were not checked"),
    ],
)
def test_interrupt_at_any_moment_gives_a_debrief(checkout, moments, status, told):
    with live_demo(checkout, "./kessai drill run forgotten-pause") as exercise:
        for moment in moments:
            exercise.read_until(moment)
            exercise.process.send_signal(signal.SIGINT)
        assert exercise.end(None) == status
    assert told in exercise.output
    assert "nobody resumed it" in exercise.output
    assert "Traceback" not in exercise.output
    assert not list_leftovers(checkout)


@pytest.mark.soak
def test_the_manuals_own_exercise_passes_and_needs_its_second_fault(checkout):
    manual = (PROJECT / "docs/exercises.md").read_text()
    text = re.search(r"```toml\n(.*?)```", manual, re.DOTALL)[1]
    (file := checkout.root / "two-nodes.toml").write_text(text)
    command = command_blocks(manual)[-1]
    assert "It started" in checkout.shell(command)
    file.write_text(text.replace('  { do = "kill", target = "leader" },\n', ""))
    assert "nobody was paged" in checkout.shell(command, status=2)
