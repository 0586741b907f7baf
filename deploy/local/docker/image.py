"""Builds the container image for nodes, coordinators and etcd. No registry is required."""

import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Final

lazy import docker
lazy from docker.errors import DockerException, ImageNotFound

from coordinator.runtime.installation import BUILD_FILE, build_version
from deploy.clusters import ClusterError
from deploy.clusters.subprocesses import run_or_raise
from deploy.download_policy import REFUSAL, is_offline, without_credentials
from deploy.local import etcd
from deploy.local.docker.engine import FOLDER
from deploy.local.tools import runtime, wheels
from deploy.local.tools.apt import AptFailed, release
from deploy.local.tools.tool import Tool
from deploy.state import PROJECT

PACKAGES: Final = frozenset(
    {"aetcd", "apsw", "cffi", "cryptography", "googleapis-common-protos", "grpcio"}
    | {"grpcio-health-checking", "grpcio-reflection", "grpcio-status", "msgspec"}
    | {"prometheus-client", "protobuf", "pycparser", "sortedcontainers", "typing-extensions"}
    | {"pyiso8583", "uvloop"}
)
"""The packages in deploy/requirements.lock that nodes and coordinators need."""

BASE_IMAGE: Final = "KESSAI_BASE_IMAGE"
"""Names an image to build on, instead of bootstrapping one."""

_BASE_ADVICE: Final = (
    f"set {BASE_IMAGE} to an image with a shell, glibc 2.34 or later and libstdc++"
)
_OURS: Final = ("node", "coordinator", "kessai_wire")

_mmdebstrap: Final = Tool(
    packages=("mmdebstrap",),
    inside="usr/bin/mmdebstrap",
).find


def build(client: docker.DockerClient, report: Callable[[str], None]) -> str:
    """Builds Kessai's Docker image unless cached, and returns its tag. Raises `ClusterError`."""
    binary = etcd.find(report=report)
    name = f"kessai:{_digest(binary)}"
    try:
        client.images.get(name)
        return name
    except ImageNotFound:
        # Every build downloads wheels, and may pull or bootstrap a base image.
        if is_offline():
            raise ClusterError(f"{name} cannot be built: {REFUSAL}") from None
        report(f"building {name}")
    interpreter = runtime.find(report)
    FOLDER.mkdir(parents=True, exist_ok=True)
    try:
        base = os.environ.get(BASE_IMAGE) or _bootstrap_base_image(client, report)
        with tempfile.TemporaryDirectory(dir=FOLDER) as work:
            _populate_build_context(Path(work), interpreter, binary)
            client.images.build(path=work, tag=name, buildargs={"BASE": base}, forcerm=True)
    except DockerException as problem:
        reason = without_credentials(str(problem))
        raise ClusterError(f"{name} cannot be built: {reason}") from problem
    return name


def _packages() -> list[Path]:
    """Returns the directories of the Kessai Python packages that the Docker image includes."""
    return [Path(import_module(name).__path__[0]) for name in _OURS]


def _distribution_codename() -> str:
    """Returns this machine's Debian or Ubuntu codename, on which to base the Docker image."""
    try:
        return release()[1]
    except AptFailed as problem:
        raise ClusterError(f"cannot build a base image: {problem}; {_BASE_ADVICE}") from problem


def _populate_build_context(context: Path, interpreter: Path, etcd: Path) -> None:
    """Copies the files that the Docker image needs into its build context."""
    library = context / "usr" / "lib" / "kessai"
    wheels.install(wheels.requirements(PACKAGES), library)
    for package in _packages():
        shutil.copytree(
            package, library / package.name, ignore=shutil.ignore_patterns("__pycache__")
        )
    (library / BUILD_FILE).write_text(build_version())  # copied packages have no metadata
    runtime.compile_bytecode(interpreter, context)
    runtime.copy(interpreter, context)
    binary = context / "usr" / "bin" / "etcd"
    binary.parent.mkdir(parents=True)
    shutil.copy(etcd, binary)
    shutil.copy(Path(__file__).with_name("Dockerfile"), context)


def _digest(etcd: Path) -> str:
    """Hashes the files and settings from which the Docker image is built."""
    found = hashlib.sha256(
        f"{os.environ.get(BASE_IMAGE) or _distribution_codename()} {etcd}\n".encode()
    )
    found.update(build_version().encode())
    found.update(runtime.digest().encode())
    files = [Path(__file__).with_name("Dockerfile"), PROJECT / "deploy" / "requirements.lock"]
    for file in files:
        found.update(file.read_bytes())
    for package in _packages():
        for file in sorted(package.rglob("*.py")):
            found.update(bytes(file.relative_to(package.parent)) + b"\n" + file.read_bytes())
    return found.hexdigest()[:12]


def _bootstrap_base_image(client: docker.DockerClient, report: Callable[[str], None]) -> str:
    """Builds a minimal Docker base image from apt packages."""
    suite = _distribution_codename()
    name = f"kessai-debian:{suite}"
    try:
        client.images.get(name)
        return name
    except ImageNotFound:
        report(f"building a base image from {suite}'s packages")
    with tempfile.TemporaryDirectory(dir=FOLDER) as work:
        archive = Path(work) / "base.tar"
        make = [str(_mmdebstrap(report=report)), "--variant=minbase", suite]
        run_or_raise(
            [*make, archive],
            lambda reason: ClusterError(
                f"cannot build a base image: {reason[-500:]}\nInstead, {_BASE_ADVICE}"
            ),
        )
        client.api.import_image_from_file(str(archive), repository="kessai-debian", tag=suite)
    return name
