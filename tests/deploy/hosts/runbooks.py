"""A small installed cluster on which the runbooks' commands run unchanged.

It has the process names of staging.toml, but only the three hosts that run etcd there.
"""

import json
import os
import pty
import re
import subprocess
import time

from deploy.operations.alarms.types import ALARM_TYPES
from deploy.state import PROJECT
from tests.deploy.hosts.lab import RELAXED_TIMINGS, Lab
from tests.deploy.runbooks import ON_HOSTS, PAGES, command_blocks
from tests.waiting import LIMIT_S, until

SITE_A, SITE_B = ("a1", "a2", "a3", "e1", "ca"), ("b1", "b2", "b3", "e2", "cb")
HOSTS = {"tokyo-3": SITE_A, "osaka-3": SITE_B, "nagoya-1": ("e3", "cw")}
UNITS = {"a": "node", "b": "node", "c": "coordinator", "e": "etcd"}
SELECT_CLUSTER = "export KESSAI_TOPOLOGY=staging.toml"


def linked_pages():
    """The names of the runbooks that a Prometheus rule or an alarm links to."""
    rules = "".join(each.read_text() for each in PROJECT.glob("deploy/monitoring/rules*.yml"))
    named = set(re.findall(r"/operations/([a-z-]+)\.md", rules))
    return named | {each.runbook for each in ALARM_TYPES.values()}


def host_blocks(page):
    """The command blocks of a runbook that apply to a cluster on hosts."""
    blocks = command_blocks((PAGES / f"{page}.md").read_text(), on_hosts=True)
    if page == "certificates":  # its other blocks build a local example cluster
        return [block for block in blocks if block.startswith(ON_HOSTS)]
    return blocks


def topology_text(backup_recipient):
    """The cluster's topology. As in staging.toml, a3 has the ports 7101, 7201 and 7301."""
    text = 'cluster = "staging"\nactive_site = "a"\ncopies_min = 2\ntls = "./certificates"\n'
    text += RELAXED_TIMINGS.replace("[switching]", '[switching]\nmode = "manual"')
    for site, host in (("a", "tokyo-3"), ("b", "osaka-3")):
        text += f'[[sites]]\nname = "{site}"\nnodes = [\n'
        for number, port in ((1, 3), (2, 2), (3, 1)):
            text += (
                f'{{ name = "{site}{number}", terminals = "{host}:710{port}", '
                f'peers = "{host}:720{port}", metrics = "{host}:730{port}" }},\n'
            )
        text += "]\n"
    for place, (host, programs) in zip(("a", "b", "witness"), HOSTS.items(), strict=True):
        text += f"""
[[etcd]]
name = "{programs[-2]}"
place = "{place}"
client = "{host}:7401"
peers = "{host}:7501"

[[coordinators]]
name = "{programs[-1]}"
place = "{place}"

[[hosts]]
name = "{host}"
ssh = "admin@{host}"
programs = {json.dumps(programs)}
"""
    command = ["backup", "run", "-t", "topology.toml", "--to", "/var/lib/kessai/backup/target"]
    return f"""{text}
[[hosts.services]]
name = "backup"
command = {json.dumps([*command, "--recipient", backup_recipient])}
certificates = ["backup"]
"""


class RunbookLab(Lab):
    """The hosts, and an operator whose working directory looks like a checkout."""

    def __init__(self, folder):
        super().__init__(folder, list(HOSTS))
        self.topology_file = self.folder / "staging.toml"
        for name in ("kessai", "deploy", ".venv"):
            (self.folder / name).symlink_to(PROJECT / name)

    def shell(self, script, *, status=0, typed=""):
        """Runs a script until its first failure, with `typed` waiting at its terminal."""
        script = script.replace("./kessai down\n", "./kessai down --yes\n")  # the operator's answer
        keyboard, terminal = pty.openpty()
        try:
            os.write(keyboard, typed.encode())
            done = subprocess.run(
                self.command("bash", "-exo", "pipefail", "-c", f"{SELECT_CLUSTER}\n{script}"),
                stdin=terminal if typed else subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=3 * LIMIT_S,
            )
        finally:
            os.close(keyboard)
            os.close(terminal)
        print(done.stdout)
        assert done.returncode == status, script
        return done.stdout

    def halt(self, *names):
        """Stops processes without Kessai's knowledge."""
        for host, programs in HOSTS.items():
            if units := [f"kessai-{UNITS[each[0]]}@{each}" for each in names if each in programs]:
                self.on(host, f"systemctl stop {' '.join(units)}")

    def await_status(self, reached, *options):
        """Returns the output of `kessai status --json`, as soon as `reached` is true of it."""

        def poll():
            done = self.kessai("status", "--json", *options, check=False)
            status = json.loads(done.stdout)
            return status if "error" not in status and reached(status) else time.sleep(1)

        return until(poll, "the cluster is in the expected state")

    def await_alarm(self, code, *options, active=True):
        """Waits until an alarm is raised, or with `active=False` until it has cleared."""
        return self.await_status(
            lambda status: any(each["code"] == code for each in status["alarm_details"]) == active,
            *options,
        )


class HostRunbook:
    """One page. `pending` has the numbers of the blocks that the test has yet to run."""

    def __init__(self, page, lab):
        self.text = (PAGES / f"{page}.md").read_text()
        self._blocks = host_blocks(page)
        self.pending = set(range(1, len(self._blocks) + 1))
        self._lab = lab

    def run(self, number, **options):
        """Runs a command block; the first that applies to hosts is number 1."""
        self.pending.discard(number)
        return self._lab.shell(self._blocks[number - 1], **options)

    def inline(self, command, **options):
        """Runs a command that the page gives in its prose."""
        assert f"`{command}`" in self.text
        return self._lab.shell(f"./{command}", **options)
