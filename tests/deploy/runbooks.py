"""Extracts a runbook's commands and runs them in a private copy of the project.

The only change to a command is its loopback address, so that other clusters can run meanwhile.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time

from markdown_it import MarkdownIt

from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.local.program import end_all
from deploy.local.tools.tool import TOOLS
from deploy.operations.alarms import alarms
from deploy.state import PROJECT
from tests.ports import free_port
from tests.waiting import until

PAGES = PROJECT / "docs" / "operations"
ON_HOSTS, ON_LOCAL_CLUSTER = "# On hosts\n", "# On a local cluster\n"


def command_blocks(markdown, *, on_hosts=False):
    """Shell blocks, and any other code block that calls the launcher, for one kind of cluster."""
    return [
        token.content
        for token in MarkdownIt().parse(markdown)
        if token.type in ("fence", "code_block")
        and (token.info in ("sh", "bash", "shell", "console") or "./kessai " in token.content)
        and not token.content.startswith(ON_LOCAL_CLUSTER if on_hosts else ON_HOSTS)
    ]


class Checkout:
    """A copy of the project with its own `.kessai` and loopback address."""

    def __init__(self, root):
        self.root = root
        self.host = "127.1.{}.{}".format(*divmod(free_port(), 256))
        for package in ("coordinator", "deploy", "loadtest", "node"):
            shutil.copytree(PROJECT / package, root / package)
        for name in ("kessai.py", "pyproject.toml"):
            shutil.copy(PROJECT / name, root)
        self.write_launcher()
        (root / ".kessai").mkdir()
        TOOLS.mkdir(parents=True, exist_ok=True)
        (root / ".kessai" / "tools").symlink_to(TOOLS)
        for path in (self.root / "deploy" / "topologies").glob("*.toml"):
            path.write_text(path.read_text().replace("127.0.0.1", self.host))

    def write_launcher(self, before=""):
        """Write `./kessai`. `before` is shell text that precedes its `exec`."""
        launcher = self.root / "kessai"
        python = shlex.quote(sys.executable)
        launcher.write_text(f'#!/bin/sh\n{before} exec {python} kessai.py "$@"\n')
        launcher.chmod(0o755)

    def shell(self, script, *, status=0, typed="", keep_going=False):
        """Run `script`, stopping at its first failure unless `keep_going`. Returns its output."""
        done = subprocess.run(
            [
                "bash",
                "-xo" if keep_going else "-exo",
                "pipefail",
                "-c",
                script.replace("127.0.0.1", self.host),
            ],
            cwd=self.root,
            env=os.environ | {"PYTHONDONTWRITEBYTECODE": ""},
            input=typed,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        print(done.stdout)
        # On one line, because a summary of failures shows no more.
        assert done.returncode == status, f"{script!r} ended with {done.stdout[-300:]!r}"
        return done.stdout

    def one_site(self, postgres=None):
        """Return the text of a topology with three nodes, on the server `postgres` if given."""
        text = (self.root / "deploy/topologies/one-site-3node.toml").read_text()
        if postgres is None:
            return text
        text = text.replace("copies_min = 2", "copies_min = 1")
        return f"{text}\n[postgres]\ndsn = {json.dumps(postgres.dsn())}\n"

    def cluster(self, name="renewed"):
        root = self.root / ".kessai" / "clusters" / name
        return ProcessCluster(Folder(root).topology(), root)

    def close(self):
        for root in self.root.glob(".kessai/clusters/*"):
            end_all(root)


class Runbook:
    """One page. `pending` has the numbers of the blocks that the test has yet to run."""

    def __init__(self, page, blocks, checkout):
        self.text = (PAGES / f"{page}.md").read_text()
        self.pending = set(blocks)
        self._checkout = checkout

    def run(self, number, **options):
        """Run a command block; the first is number 1."""
        self.pending.discard(number)
        return self._checkout.shell(command_blocks(self.text)[number - 1], **options)

    def inline(self, command, **options):
        """Run a command that the page gives in its prose."""
        assert f"{command}`" in self.text
        return self._checkout.shell(f"./{command}", **options)

    def await_alarm(self, cluster, quoted):
        """Wait for an alarm that the page quotes."""
        assert quoted in self.text
        await_state(cluster, lambda sight: any(quoted in each.sentence for each in alarms(sight)))


def await_state(cluster, reached):
    """The cluster's status, as soon as `reached` is true of it."""

    def poll():
        sight = cluster.view()
        return sight if reached(sight) else time.sleep(0.3)

    return until(poll, f"the cluster in {cluster.root} is in the expected state")


def resume_site(checkout, cluster, site, *, other):
    """End the wait of a site that has restarted while the `other` is down."""
    await_state(cluster, lambda sight: sight.waiting_site == site)
    checkout.shell(f"./kessai site resume --confirm {other}")
    await_state(cluster, lambda sight: not sight.waiting_site)


def prevent_unplanned_failovers(root):
    """Relaxes a checkout's topologies, so that a busy machine causes no failover."""
    for path in (root / "deploy/topologies").glob("*.toml"):
        text = path.read_text().replace('mode = "automatic"', 'mode = "manual"')
        path.write_text(re.sub(r"(?m)^((?:suspicion|eviction)_ms = \d+)", r"\g<1>0", text))


def await_healthy(cluster):
    return await_state(cluster, lambda sight: not alarms(sight))
