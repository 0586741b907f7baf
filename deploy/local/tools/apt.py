"""Downloads packages with apt and unpacks them into a private directory, without root.

The launcher runs `python -m deploy.local.tools.apt DIRECTORY PACKAGE...` before there is a virtual
environment, so this module imports only the standard library.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

# Newer suites to fall back to, oldest first.
NEWER: Final[Mapping[str, tuple[str, ...]]] = {
    "debian": ("trixie", "forky", "sid"),
    "ubuntu": ("plucky", "questing", "resolute"),
}
_COMPONENTS: Final[Mapping[str, str]] = {"debian": "main", "ubuntu": "main universe"}


class AptFailed(RuntimeError):
    """A package could not be downloaded or unpacked with apt."""


def release() -> tuple[str, str]:
    """Returns this machine's distribution (`debian` or `ubuntu`) and its codename.

    Raises `AptFailed` on anything else.
    """
    try:
        fields = platform.freedesktop_os_release()
    except OSError as problem:
        raise AptFailed("this is not Debian or Ubuntu") from problem
    suite = fields.get("UBUNTU_CODENAME") or fields.get("VERSION_CODENAME", "sid")
    for name in (fields["ID"], *fields.get("ID_LIKE", "").split()):
        if name in NEWER:
            return name, suite
    raise AptFailed(f"this is {fields['PRETTY_NAME']}, not Debian or Ubuntu")


def mirrors(suite: str) -> tuple[str, ...]:
    """Lists the apt mirrors configured for `suite`, even if `apt-get update` has never run."""
    command = ["apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)"]
    command += ["Created-By: Packages", "Component: main"]
    for name in (suite, "stable", "oldstable", "testing", "unstable"):  # sources may use an alias
        if found := _run([*command, f"Release: {name}"], cwd=Path("/")).split():
            return tuple(dict.fromkeys(found))
    return ()


def fetch(
    packages: Sequence[str],
    root: Path,
    report: Callable[[str], None],
    too_old: Collection[str] = (),
    dependencies: str = "",
) -> None:
    """Download Debian packages and unpack them into a folder; nothing of them is run.

    Tries the machine's own suite first, unless that is `too_old`, then newer ones, until one has
    the first package. Dependencies whose names match the regular expression `dependencies` are
    unpacked too, except libraries that are installed. Raises `AptFailed`.
    """
    package, *_ = packages
    with tempfile.TemporaryDirectory() as work:
        offer = next(offers(package, Path(work), report, too_old))
        report(f"downloading {package} {offer.version} from {offer.suite}")
        needed = offer.source.dependencies(package, dependencies) if dependencies else ()
        offer.source.unpack([*packages, *needed], root)


class Offer(NamedTuple):
    """The version of a package in one suite, and the apt instance that downloads it."""

    suite: str
    version: str
    source: IsolatedApt


def offers(
    package: str, work: Path, report: Callable[[str], None], too_old: Collection[str] = ()
) -> Iterator[Offer]:
    """Yield what the machine's own suite, unless it is `too_old`, and each newer one offers.

    The package indexes are kept in the folder `work`. Raises `AptFailed` if there is no offer.
    """
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        raise AptFailed("apt-get and dpkg-deb are required but not installed")
    distribution, own = release()
    sources = mirrors(own)
    if not sources:
        raise AptFailed(f"apt has no mirror for {own}")
    keyring = Path(f"/usr/share/keyrings/{distribution}-archive-keyring.gpg")
    signed = f"[signed-by={keyring}] " if keyring.exists() else ""
    newer = NEWER[distribution]
    later = newer[newer.index(own) + 1 :] if own in newer else newer
    tried: list[str] = []
    is_offered = False
    for suite in (*(() if own in too_old else (own,)), *later):
        for number, mirror in enumerate(sources):
            line = f"deb {signed}{mirror} {suite} {_COMPONENTS[distribution]}"
            private = IsolatedApt(work / f"{suite}-{number}", line)
            report(f"looking for {package} in {suite} at {mirror}")
            error = private.update()
            if version := private.candidate(package):
                is_offered = True
                yield Offer(suite, version, private)
                break
            tried.append(f"{suite}: {error or 'not found'}")
    if not is_offered:
        raise AptFailed("; ".join(tried))


class IsolatedApt:
    """An apt instance with a single source and its own state and cache directories."""

    def __init__(self, folder: Path, source: str) -> None:
        self._folder = folder.resolve()
        for name in ("state/lists/partial", "cache/archives/partial", "parts"):
            (self._folder / name).mkdir(parents=True, exist_ok=True)
        (self._folder / "status").touch()  # nothing installed: no dependency is looked for
        (self._folder / "source.list").write_text(source + "\n")
        settings = {
            "Dir::State": "state",
            "Dir::State::status": "status",
            "Dir::Cache": "cache",
            "Dir::Etc::SourceList": "source.list",
            "Dir::Etc::SourceParts": "parts",
            "Dir::Etc::PreferencesParts": "parts",
        }
        self._options = [
            *(f"-o{key}={self._folder / value}" for key, value in settings.items()),
            "-oDir::Etc::Preferences=/dev/null",
            "-oAcquire::Languages=none",
            "-oAcquire::Retries=2",
            "-oAcquire::IndexTargets::deb::Contents-deb::DefaultEnabled=false",
            "-oAcquire::IndexTargets::deb::DEP-11::DefaultEnabled=false",
            # Root's apt would drop to a user who cannot write here.
            "-oAPT::Sandbox::User=",
        ]

    def update(self) -> str:
        """Updates the package index. Returns the error message, or an empty string."""
        try:
            _run(["apt-get", *self._options, "-qq", "update"], cwd=self._folder)
        except AptFailed as problem:
            # System hooks may fail without root even though the index was updated.
            return str(problem)
        return ""

    def candidate(self, package: str) -> str | None:
        """Returns the version of a package that apt would download; None if it has none."""
        text = _run(["apt-cache", *self._options, "policy", package], cwd=self._folder)
        match = re.search(r"Candidate: (\S+)", text)
        return match.group(1) if match and match.group(1) != "(none)" else None

    def dependencies(self, package: str, pattern: str) -> list[str]:
        """Lists a Debian package's transitive dependencies that match `pattern` and are needed."""
        simulate = ["--simulate", "--no-install-recommends", "install", package]
        plan = _run(["apt-get", *self._options, *simulate], cwd=self._folder)
        listing = _run(["dpkg-query", "-Wf", "${db:Status-Status} ${Package}\n"], cwd=self._folder)
        installed = re.findall(r"^installed (lib\S+)", listing, re.MULTILINE)
        return [
            name
            for name in re.findall(r"^Inst (\S+)", plan, re.MULTILINE)
            if re.fullmatch(pattern, name) and name not in installed
        ]

    def unpack(self, packages: Sequence[str], root: Path) -> None:
        """Download Debian packages, which apt verifies, and unpack them into `root`."""
        _run(["apt-get", *self._options, "-qq", "download", *packages], cwd=self._folder)
        root.mkdir(parents=True, exist_ok=True)
        for package in self._folder.glob("*.deb"):
            _run(["dpkg-deb", "-x", str(package), str(root)], cwd=self._folder)


def _run(command: list[str], cwd: Path) -> str:
    """Runs an apt or dpkg command and returns its output. Raises `AptFailed`."""
    environment = {**os.environ, "LC_ALL": "C"}
    try:
        done = subprocess.run(
            command,
            cwd=cwd,
            env=environment,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as problem:
        raise AptFailed(f"{command[0]}: {problem}") from problem
    if done.returncode != 0:
        lines = [line for line in done.stderr.splitlines() if line.startswith("E:")]
        reason = " ".join(lines or done.stderr.splitlines()[-3:]) or f"status {done.returncode}"
        raise AptFailed(f"{command[0]} {command[-2]} {command[-1]}: {reason}")
    return done.stdout


if __name__ == "__main__":
    try:
        fetch(sys.argv[2:], Path(sys.argv[1]).absolute(), print)
    except AptFailed as failure:
        sys.exit(f"{sys.argv[2]} could not be fetched: {failure}")
