"""Connects to the host's Docker engine, or starts a private one.

The private engine is unpacked from Debian's packages. It and the commands that use it run in a
separate network namespace, so the host's network is untouched. It stops when no command or
container uses it; one left by a killed command is stopped by the next.
"""

import fcntl
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Final

lazy import docker
lazy from docker.errors import DockerException

from deploy.clusters import ClusterError
from deploy.clusters.waiting import wait_for_process
from deploy.local.tools import apt
from deploy.local.tools.tool import Tool, ToolMissing, version_of
from deploy.state import STATE

FOLDER: Final = STATE / "docker"
SUBNETS: Final = "198.18.128.0/17"
_SOCKET: Final = FOLDER / "engine.sock"
_PID: Final = FOLDER / "engine.pid"
_LOCK: Final = FOLDER / "engine.lock"  # held while the engine starts or stops
_USED: Final = FOLDER / "engine.used"  # every user holds a shared lock
_TIMEOUT_S: Final = 120.0


_compose: Final = Tool(
    packages=("docker-compose",),
    inside="usr/libexec/docker/cli-plugins/docker-compose",
    too_old=("bullseye", "bookworm"),  # they ship Compose v1
    requirement="the Docker Compose plugin, v2 or later",
)

find: Final = Tool(
    packages=("docker.io", "containerd", "runc"),
    inside="usr/sbin/dockerd",
).find


def compose_command(report: Callable[[str], None]) -> tuple[str, ...]:
    """Finds the command that runs Docker Compose. Raises `ToolMissing`."""
    with suppress(ToolMissing):
        version_of("docker", "compose", argument="version")
        return "docker", "compose"
    tool = _compose
    with suppress(apt.AptFailed):
        if apt.release()[0] == "ubuntu":
            tool = replace(tool, packages=("docker-compose-v2",))
    return (str(tool.find(report=report)),)


def check_local(client: docker.DockerClient) -> None:
    """Raises `ClusterError` for a remote, rootless or VM-based Docker engine.

    Containers must share this host's files, process ids and routes.
    """
    info = client.info()
    if client.api.base_url != "http+docker://localhost":  # the SDK's name for a Unix socket
        kind = "a remote engine"
    elif "name=rootless" in (info.get("SecurityOptions") or ()):
        kind = "a rootless engine"
    elif "Docker Desktop" in info["OperatingSystem"] or info["KernelVersion"] != os.uname().release:
        kind = "Docker Desktop or another engine in a VM"
    else:
        return
    raise ClusterError(
        f"{kind} is not supported, because its containers cannot be reached from this host: "
        "point DOCKER_HOST at the Unix socket of a local engine that runs as root"
    )


def connect(environment: Mapping[str, str] = os.environ) -> docker.DockerClient:
    """Connects to the Docker engine that `environment` selects. Raises `ClusterError`."""
    try:
        client = docker.from_env(timeout=300, environment=environment)
        client.ping()
    except (DockerException, OSError) as problem:
        raise ClusterError(
            f"cannot connect to a Docker engine ({problem}): use `kessai docker`"
        ) from problem
    return client


@dataclass(frozen=True, slots=True)
class Engine:
    """A connected Docker engine. `inside` is the command prefix that enters its network."""

    client: docker.DockerClient
    environment: Mapping[str, str]
    inside: Sequence[str] = ()

    def run(self, command: Sequence[str]) -> int:
        """Run `command` with access to this Docker engine, and return its exit status."""
        # A new session, so that it receives each signal once, forwarded from here.
        try:
            process = subprocess.Popen(
                [*self.inside, *command], env=self.environment, start_new_session=True
            )
        except OSError as problem:
            raise ClusterError(f"cannot run {problem.filename}: {problem.strerror}") from problem
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda received, _: process.send_signal(received))
        return process.wait()


@contextmanager
def running(report: Callable[[str], None]) -> Iterator[Engine]:
    """Yields the host's Docker engine, or starts a private one. Raises `ClusterError`."""
    try:
        existing = connect(os.environ)
    except ClusterError as problem:
        if os.geteuid() != 0:
            raise ClusterError(
                f"cannot connect to a Docker engine ({problem.__cause__}): join the `docker` "
                "group, or run this as root to use a private engine"
            ) from problem
    else:
        yield Engine(existing, os.environ)
        return
    dockerd = find(report=report)
    FOLDER.mkdir(parents=True, exist_ok=True)
    programs = f"{dockerd.parent}:{dockerd.parents[1] / 'bin'}"
    # DOCKER_TLS_VERIFY, DOCKER_CONTEXT and the like describe some other engine.
    environment = {key: value for key, value in os.environ.items() if not key.startswith("DOCKER_")}
    environment["PATH"] = f"{programs}:{os.environ['PATH']}"
    environment["DOCKER_HOST"] = f"unix://{_SOCKET}"
    with _USED.open("a") as used:
        with _locked():
            client = _try_connect(environment)
            if client is None:
                report("starting a private Docker engine")
                client = _start_private_engine(dockerd, environment)
            fcntl.flock(used, fcntl.LOCK_SH)
        pid = int(_PID.read_text())
        # Commands in the engine's namespace are killed when this process exits.
        inside = ("setpriv", "--pdeathsig", "KILL", "nsenter", f"--net=/proc/{pid}/ns/net", "--")
        try:
            yield Engine(client, environment, inside)
        finally:
            with _locked():
                _stop_if_unused(client, used, pid, report)
            client.close()


@contextmanager
def _locked() -> Iterator[None]:
    """Holds the lock that serialises starts and stops of the private Docker engine."""
    with _LOCK.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _stop_if_unused(
    client: docker.DockerClient, used: IO[str], pid: int, report: Callable[[str], None]
) -> None:
    """Stops the private Docker engine, unless another command or a container still uses it."""
    try:
        fcntl.flock(used, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return
    if client.containers.list(sparse=True):
        report("leaving the private Docker engine running, because it has running containers")
        return
    os.kill(pid, signal.SIGTERM)
    with suppress(ChildProcessError):  # an earlier command's
        os.waitpid(pid, 0)
    _await(lambda: not Path(f"/proc/{pid}").exists(), "stop")


def _start_private_engine(dockerd: Path, environment: Mapping[str, str]) -> docker.DockerClient:
    """Starts Kessai's own dockerd in a new network namespace, and returns a client for it."""
    settings = FOLDER / "daemon.json"  # /etc/docker/daemon.json could conflict with the flags
    settings.write_text("{}")
    daemon = [
        *(str(dockerd), "--host", environment["DOCKER_HOST"], "--pidfile", str(_PID)),
        *("--config-file", str(settings)),
        *("--data-root", str(FOLDER / "data"), "--exec-root", str(FOLDER / "run")),
        *("--iptables=false", "--ip6tables=false", "--bip", "198.18.127.1/24"),
        *("--default-address-pool", f"base={SUBNETS},size=24"),
    ]
    with (FOLDER / "engine.log").open("wb") as log:
        engine = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", *daemon],
            env=environment,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    _await(
        lambda: _try_connect(environment) is not None, "start", lambda: engine.poll() is not None
    )
    return connect(environment)


def _try_connect(environment: Mapping[str, str]) -> docker.DockerClient | None:
    """A client of the Docker engine; None if the engine does not respond."""
    try:
        return connect(environment)
    except ClusterError:
        return None


def _await(
    condition: Callable[[], bool], what: str, has_exited: Callable[[], bool] = lambda: False
) -> None:
    """Waits until the Docker engine has started or stopped. Raises `ClusterError`."""
    message = f"the Docker engine did not {what}: see {FOLDER / 'engine.log'}"
    wait_for_process(
        condition,
        describe_exit=lambda: message if has_exited() else "",
        timeout_message=message,
        timeout_s=_TIMEOUT_S,
        poll_interval_s=0.05,
    )
