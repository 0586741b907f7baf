"""Builds the Debian package: Kessai, its Python and libraries, an etcd and the systemd units."""

import fcntl
import hashlib
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from importlib import import_module, metadata
from pathlib import Path
from typing import Final, NamedTuple

from coordinator.runtime.installation import BUILD_FILE, DOCS, PACKAGED_DOCS
from deploy.clusters import ClusterError
from deploy.clusters.subprocesses import run_or_raise
from deploy.local import etcd
from deploy.local.tools import runtime, runtime_lock, wheels
from deploy.local.tools.tool import TOOLS
from deploy.packages import with_dependencies
from deploy.state import PROJECT
from node.ledger.commands import newest_format

PARTIAL: Final = "kessai.part"
"""What an interrupted build may leave beside its target."""

_DEBIAN: Final = Path(__file__).with_name("debian")
_CACHE: Final = TOOLS / "package-libraries"
_HOME: Final = Path("usr/lib/kessai")
_PACKAGES: Final = ("coordinator", "deploy", "kessai_client", "kessai_wire", "loadtest", "node")
# Every user of every host can read the package, and a topology that was edited in the source tree
# has its keys and passwords beside it.
_SOURCE_FILE: Final = re.compile(
    r".+\.(conf|css|csv|html|j2|jinja|js|json|lock|md|pml|proto|pyi?|service|sql|svg|toml|typed|yml)"
    r"|Dockerfile|postinst|postrm|prerm|sudoers"
)
_PROGRAMS: Final = {
    "usr/bin/kessai": "kessai",
    "usr/lib/kessai/bin/admin": "deploy.hosts.agent.admin",
    "usr/lib/kessai/bin/fault": "deploy.hosts.agent.fault",
}
# -I ignores the caller's environment and directory, which matters under sudo. The variable is for
# child processes, such as the load generator.
_LAUNCHER: Final = """\
#!/usr/lib/kessai/bin/python -I
import os, sys
os.environ["PYTHONPATH"] = "/usr/lib/kessai/python"
sys.path.insert(0, os.environ["PYTHONPATH"])
from {module} import main
main()
"""
_CONTROL: Final = """\
Package: kessai
Version: {version}
Architecture: {architecture}
Maintainer: Kessai
Section: database
Priority: optional
Depends: systemd (>= 247), libc6 (>= 2.34), libgcc-s1, libstdc++6, tzdata
Recommends: ca-certificates, iproute2, nftables, sudo
Description: high-availability payment settlement cluster
 Settlement nodes, coordinators, etcd and the kessai command.
"""


class Package(NamedTuple):
    """A package's version, and the newest log format that its nodes read."""

    version: str
    log_format: int


def build(target: Path, report: Callable[[str], None], etcd_binary: Path | None = None) -> Package:
    """Builds the Debian package at `target`, unless it is up to date. Raises `ClusterError`."""
    architecture = _run("dpkg", "--print-architecture")
    files = dict(_own_files())  # with the lock files, so the digest covers Python and libraries
    files[_HOME / "bin/etcd"] = server = etcd_binary or etcd.find(report=report)
    if server.with_name("etcdutl").exists():  # for `site switch --last-site`
        files[_HOME / "bin/etcdutl"] = server.with_name("etcdutl")
    python = runtime_lock.read_python_version()
    version = f"{metadata.version('kessai')}+py{python}.{_content_digest(files)}"
    if _version_of(target) != version:
        interpreter, cached = runtime.find(report), libraries(report)
        report(f"building kessai {version} for {architecture}")
        with tempfile.TemporaryDirectory(prefix=".", dir=_CACHE) as work:
            root, built = Path(work, "root"), Path(work, target.name)
            _stage_package_tree(root, files)
            runtime.compile_bytecode(interpreter, root)
            runtime.copy(interpreter, root)
            (root / _HOME / "python" / BUILD_FILE).write_text(f"{version}\n")
            # No hard links: tar fails if a concurrent build links a file while it is being read.
            shutil.copytree(cached, root / _HOME / "python", dirs_exist_ok=True)
            control = _CONTROL.format(version=version, architecture=architecture)
            (root / "DEBIAN/control").write_text(control)
            _run("chmod", "-R", "u=rwX,go=rX,a-s", root)
            (root / "etc/sudoers.d/kessai-drill").chmod(0o440)
            _run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z3", "--build", root, built)
            Path(shutil.move(built, target.with_name(PARTIAL))).replace(target)
    return Package(version, newest_format())


def library_names() -> set[str]:
    """Returns the names of the Python dependencies that the Debian package includes."""
    return with_dependencies(
        each
        for each in metadata.requires("kessai") or ()
        if not re.search(r"extra == .(dev|hosts|runtime).", each)
    )


def libraries(report: Callable[[str], None]) -> Path:
    """Returns a cached directory of Kessai's pinned dependencies, downloading them if needed.

    Raises `ClusterError`.
    """
    interpreter, pinned = runtime.find(report), wheels.requirements(library_names())
    folder = _CACHE / hashlib.sha256(f"{runtime.digest()} {pinned}".encode()).hexdigest()[:12]
    _CACHE.mkdir(parents=True, exist_ok=True)
    with (_CACHE / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            report("downloading the libraries for hosts")
            with tempfile.TemporaryDirectory(prefix=".", dir=_CACHE) as work:
                staged = Path(work, _HOME, "python")
                wheels.install(pinned, staged)
                runtime.compile_bytecode(interpreter, Path(work))
                staged.rename(folder)
    return folder


def _own_files() -> Iterator[tuple[Path, Path]]:
    """Yields (path in the Debian package, source file) for Kessai's code, docs and units."""
    code = _HOME / "python"
    yield code / "kessai.py", PROJECT / "kessai.py"
    for name in _PACKAGES:
        yield from _source_files_below(Path(import_module(name).__path__[0]), code / name)
    yield from _source_files_below(DOCS, code / PACKAGED_DOCS)
    for script in ("postinst", "prerm", "postrm"):
        yield Path("DEBIAN", script), _DEBIAN / script
    for unit in _DEBIAN.glob("*.service"):
        installed = f"usr/lib/systemd/system/{unit.name}"
        yield Path(installed), unit
        yield Path(f"{installed}.d/10-sandbox.conf"), _DEBIAN / "sandbox.conf"
    yield Path("usr/lib/sysusers.d/kessai.conf"), _DEBIAN / "sysusers.conf"
    yield Path("etc/sudoers.d/kessai-drill"), _DEBIAN / "sudoers"


def _source_files_below(source: Path, target: Path) -> Iterator[tuple[Path, Path]]:
    """Yields (path in the package, file) for each source file below `source`."""
    for file in source.rglob("*"):
        if file.is_file() and _SOURCE_FILE.fullmatch(file.name):
            yield target / file.relative_to(source), file


def _stage_package_tree(root: Path, files: dict[Path, Path]) -> None:
    """Writes the Debian package's files and launchers below `root`."""
    release = metadata.version("kessai")
    contents = {str(path): source.read_bytes() for path, source in files.items()}
    contents |= {path: _LAUNCHER.format(module=name).encode() for path, name in _PROGRAMS.items()}
    contents["DEBIAN/conffiles"] = b"/etc/sudoers.d/kessai-drill\n"
    contents[f"{_HOME}/python/kessai-{release}.dist-info/METADATA"] = (
        metadata.distribution("kessai").read_text("METADATA") or ""
    ).encode()
    for path, content in contents.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(content)
        if content.startswith((b"#!", b"\x7fELF")):
            (root / path).chmod(0o755)
    python = runtime.HOME / runtime.PYTHON
    (root / _HOME / "bin/python").symlink_to(python.relative_to(_HOME / "bin", walk_up=True))


def _content_digest(files: dict[Path, Path]) -> str:
    """Returns a short SHA-256 digest of the packaged files' paths and contents."""
    digest = hashlib.sha256()
    for path, source in sorted(files.items()):
        digest.update(bytes(path) + hashlib.sha256(source.read_bytes()).digest())
    return digest.hexdigest()[:12]


def _version_of(package: Path) -> str:
    """The version of a Debian package file; empty if it cannot be read."""
    try:
        return _run("dpkg-deb", "--field", package, "Version")
    except ClusterError:
        return ""


def _run(*command: str | Path) -> str:
    """Runs a build tool and returns its output. Raises `ClusterError`."""
    if not shutil.which(command[0]):
        raise ClusterError(f"building the package needs {command[0]}, which is not installed")
    return run_or_raise(command, f"{command[0]} failed").strip()
