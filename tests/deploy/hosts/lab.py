"""Test hosts with a real systemd and sshd, in private namespaces. Needs root.

Host N of a lab has the address 198.18.77.(10+N), a resolvable name and the user `admin`. Labs are
independent of each other, and end with the process that started them. To use one by hand:

    python -m tests.deploy.hosts.lab [--hosts h1,h2,h3] bash script.sh

The default hosts are those of deploy/hosts/staging.toml.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from deploy import topology
from deploy.hosts import package
from deploy.local import etcd
from deploy.packages import add_extra
from deploy.signals import interrupt_on_signals
from deploy.state import PROJECT, STATE
from tests.deploy.hosts.image import root_image
from tests.waiting import LIMIT_S

STAGING = PROJECT / "deploy/hosts/staging.toml"
STAGING_HOSTS = [host.name for host in topology.load(STAGING).hosts]

RELAXED_TIMINGS = """
[timings]
heartbeat_ms = 200
suspicion_ms = 1500
eviction_ms = 3000
etcd_deadline_ms = 3000
handover_ms = 2000

[switching]
probe_ms = 1000
probe_deadline_ms = 2000
agree_ms = 2000
fresh_ms = 4000
"""
"""Append this to a topology: all hosts share this machine's processors."""


def one_site(hosts: Sequence[str] = ("h1", "h2", "h3")) -> str:
    """A topology in which the Nth host runs node aN and etcd member eN."""
    text = 'cluster = "lab"\nactive_site = "a"\ntls = "./certificates"\n'
    text += f'copies_min = {len(hosts) // 2 + 1}\n{RELAXED_TIMINGS}\n[[sites]]\nname = "a"\n'
    for number, host in enumerate(hosts, 1):
        text += f"""
[[sites.nodes]]
name = "a{number}"
terminals = "{host}:7101"
peers = "{host}:7201"
metrics = "{host}:7301"

[[etcd]]
name = "e{number}"
place = "a"
client = "{host}:7401"
peers = "{host}:7501"

[[hosts]]
name = "{host}"
ssh = "admin@{host}"
programs = ["a{number}", "e{number}"]
"""
    return text


class Lab:
    """Empty hosts, and an operator's machine whose working directory is `folder`.

    What the operator's commands write to .kessai is in `state`.
    """

    def __init__(self, folder: Path, hosts: Sequence[str] = tuple(STAGING_HOSTS)) -> None:
        self.folder = folder.resolve()
        self.addresses = {name: f"198.18.77.{number}" for number, name in enumerate(hosts, 11)}
        self.topology_file = self.folder / "topology.toml"
        self.private = self.folder / ".lab"
        self.state = self.private / "state"

    def __enter__(self) -> Lab:
        image = root_image()
        etcd.find()  # nothing can be downloaded from inside
        etcd.admin_tool("etcdctl").find()
        package.libraries(print)
        add_extra("hosts")
        self._write_configuration()
        script = [Path(__file__).with_name("lab.sh"), image, self.private, STATE, *self.addresses]
        self._keeper = subprocess.Popen(
            ["unshare", "--mount", "--net", "bash", *script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            assert self._keeper.stdout.readline() == b"started\n", "the lab could not be built"
            for host in self.addresses:
                self.await_success(host, "true")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *problem: object) -> None:
        self._keeper.communicate()

    def command(self, *words: object, cwd: Path | None = None) -> list[str]:
        """A command line that runs `words` as the operator, with no intermediate process."""
        return [
            *("nsenter", f"--target={self._keeper.pid}", "--mount", "--net"),
            *("env", f"--chdir={cwd or self.folder}", "--unset=SSH_AUTH_SOCK", "LC_ALL=C.UTF-8"),
            f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}",
            *("ANSIBLE_HOME=/run/ansible", "ANSIBLE_SSH_CONTROL_PATH_DIR=/run/ansible/cp"),
            *map(str, words),
        ]

    def run(self, *words: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a command as the operator."""
        done = subprocess.run(
            self.command(*words), input="", capture_output=True, text=True, timeout=3 * LIMIT_S
        )
        assert not (check and done.returncode), f"{words}:\n{done.stdout}{done.stderr}"
        return done

    def kessai(self, *words: object, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs `kessai`, with the installed topology unless `words` has `-t`."""
        default = () if "-t" in words else ("-t", self.topology_file)
        return self.run("kessai", *words, *default, check=check)

    def json(self, *words: object):
        """The `--json` output of a `kessai` command."""
        return json.loads(self.kessai(*words, "--json").stdout)

    def playbook(self, name: str, *options: str, bundle: str = "bundle", check: bool = True):
        """Runs one of a bundle's playbooks."""
        files = ("-i", f"{bundle}/inventory.json", f"{bundle}/{name}")
        return self.run("ansible-playbook", *files, *options, check=check)

    def on(self, host: str, script: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a shell script as root on a host."""
        return self.run("ssh", f"root@{host}", script, check=check)

    def await_success(self, host: str, script: str) -> None:
        """Repeats a script on a host until it succeeds."""
        deadline = time.monotonic() + LIMIT_S
        while (done := self.on(host, script, check=False)).returncode:
            assert time.monotonic() < deadline, f"{host}: {script}: {done.stderr}"
            time.sleep(0.5)

    def install(self, text: str, *bundle_options: object, start: bool = True) -> None:
        """Installs the topology `text` as docs/install.md does, with drills allowed."""
        self.topology_file.write_text(text)
        self.kessai("certificates", "create")
        self.kessai("bundle", *bundle_options)
        self.playbook("install.yml", "-e", "allow_drills=true")
        if start:
            self.kessai("up")
            self.await_healthy()

    def await_healthy(self) -> None:
        """Waits until every process is up and in sync."""
        self.kessai("status", "--wait", f"{LIMIT_S:.0f}s")

    def reboot(self, host: str) -> None:
        """Reboots a host, and waits for its sshd."""
        self.on(host, "touch /run/before-reboot")
        self.on(host, "systemctl start --no-block reboot.target", check=False)
        self.await_success(host, "test ! -e /run/before-reboot")

    def set_link(self, host: str, state: str) -> None:
        """Unplugs ("down") or reconnects ("up") a host's network cable."""
        self.run("ip", "link", "set", f"to-{self.addresses[host].rpartition('.')[2]}", state)

    def _write_configuration(self) -> None:
        private = self.private
        private.mkdir(parents=True)
        for key in ("host_key", "user_key"):
            subprocess.run(["ssh-keygen", "-qted25519", "-N", "", "-f", private / key], check=True)
        (private / "known_hosts").write_text(f"* {(private / 'host_key.pub').read_text()}")
        names = {"localhost": "127.0.0.1", "operator": "198.18.77.1", **self.addresses}
        (private / "hosts").write_text("".join(f"{ip} {name}\n" for name, ip in names.items()))
        (private / "ssh_config").write_text(
            f'User admin\nIdentityFile "{private}/user_key"\nIdentitiesOnly yes\n'
            f'UserKnownHostsFile "{private}/known_hosts"\nConnectTimeout 30\n'
            "ServerAliveInterval 10\nKexAlgorithms curve25519-sha256\n"  # the cheapest
        )


def main() -> int:
    parser = argparse.ArgumentParser(description="Run a command as the operator of empty hosts.")
    parser.add_argument("--hosts", default=",".join(STAGING_HOSTS))
    parser.add_argument("command", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    with (
        interrupt_on_signals(),
        tempfile.TemporaryDirectory() as folder,
        Lab(Path(folder), arguments.hosts.split(",")) as lab,
    ):
        return subprocess.run(
            lab.command(*arguments.command or ["bash"], cwd=Path.cwd())
        ).returncode


if __name__ == "__main__":
    sys.exit(main())
