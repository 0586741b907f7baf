"""Builds a topology's network in a private namespace, and runs commands from the test.

Told in JSON lines: `{"set": [[CLASS, ARGUMENT...], ...]}` for all that is to be wrong,
`{"probe": [[FROM, HOW, TO, PATIENCE_S], ...], "switch": NUMBER}`, `{"run": [HOST, COMMAND...]}` for
a command's output. Each is answered by one JSON line. `NetworkHarness` is the other end.
"""

import json
import subprocess
import sys
from dataclasses import astuple
from pathlib import Path
from typing import Any

from deploy.clusters import interface
from deploy.clusters.interface import Impairment
from deploy.local.network.layout import Layout
from deploy.local.network.namespaces import enter
from deploy.local.network.network import Network, command_on
from deploy.local.tools import nft
from deploy.state import PROJECT
from deploy.topology import DEFAULT, load

AGENT = Path(__file__).with_name("netns_agent.py")

Probe = tuple[str, str, str, float]


class NetworkHarness:
    """A process that runs `main`, as a context; `layout` is that of its network."""

    def __init__(self, topology: Path = DEFAULT) -> None:
        self.layout = Layout(load(topology))
        nft.find()  # from inside nothing can be fetched any more
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.deploy.local.netns_inside", str(topology)],
            cwd=PROJECT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> NetworkHarness:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.process.communicate(timeout=30)
        finally:
            self.process.kill()
            self.process.wait()

    def set(self, *wrong: Impairment) -> None:
        """Replace the active network faults with these."""
        self._tell({"set": [(type(each).__name__, *astuple(each)) for each in wrong]})

    def probe(self, *probes: Probe, switch: int = 0) -> list[str]:
        """What came of each of `probes`, tried at the same time, at the addresses bound to the
        switches of that number."""
        found: list[str] = self._tell({"probe": probes, "switch": switch})
        return found

    def run(self, host: str, *command: str) -> str:
        output: str = self._tell({"run": [host, *command]})
        return output

    def _tell(self, what: Any) -> Any:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(json.dumps(what) + "\n")
        self.process.stdin.flush()
        line = self.process.stdout.readline()
        assert line, f"it ended with {self.process.wait()}"
        answer = json.loads(line)
        assert "error" not in answer, answer
        return answer["done"]


def main() -> None:
    enter()
    with Network(load(Path(sys.argv[1]))) as network:
        agents = {
            name: subprocess.Popen(
                command_on(name, [sys.executable, "-ISE", str(AGENT)]),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            for name, host in network.layout.hosts.items()
            if not host.forwards
        }
        for agent in agents.values():
            assert agent.stdout is not None
            assert agent.stdout.readline() == "ready\n"
        for line in sys.stdin:
            try:
                answer = {"done": do(network, agents, json.loads(line))}
            except Exception as problem:
                answer = {"error": f"{type(problem).__name__}: {problem}"}
            print(json.dumps(answer), flush=True)
        for agent in agents.values():
            agent.communicate()


def do(network: Network, agents: dict[str, subprocess.Popen[str]], told: dict[str, Any]) -> Any:
    """Run one command from the test."""
    if "set" in told:
        network.set([getattr(interface, name)(*args) for name, *args in told["set"]])
        return None
    if "run" in told:
        host, *command = told["run"]
        return subprocess.run(command_on(host, command), stdout=subprocess.PIPE, text=True).stdout
    probes, hosts, switch = told["probe"], network.layout.hosts, told["switch"]
    # Each agent is handed its own, and asked afterwards: all of them work at the same time.
    for name, agent in agents.items():
        mine = [
            (how, hosts[to].addresses[switch], wait_s)
            for who, how, to, wait_s in probes
            if who == name
        ]
        assert agent.stdin is not None
        agent.stdin.write(json.dumps(mine) + "\n")
        agent.stdin.flush()
    found = {}
    for name, agent in agents.items():
        assert agent.stdout is not None
        found[name] = iter(json.loads(agent.stdout.readline()))
    return [next(found[each[0]]) for each in probes]


if __name__ == "__main__":
    main()
