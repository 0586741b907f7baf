"""Downloads packages with apt and unpacks them into a private directory, without root.

The launcher runs `python -m deploy.local.tools.apt DIRECTORY PACKAGE...` before there is a virtual
environment, so this module needs only the standard library.
"""

import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from deploy.download_policy import REFUSAL, is_offline, without_credentials
from deploy.local.tools.apt_sources import Source

# Newer suites to fall back to, oldest first.
NEWER: Final[Mapping[str, tuple[str, ...]]] = {
    "debian": ("trixie", "forky", "sid"),
    "ubuntu": ("plucky", "questing", "resolute"),
}
_COMPONENTS: Final[Mapping[str, str]] = {"debian": "main", "ubuntu": "main universe"}

TIMEOUT_S: Final = 300.0
"""The longest time for one apt command."""

# The machine's other settings apply, such as its proxy and its auth.conf. These name a suite that
# the private instance may lack, or run hooks that maintain the machine's own indexes.
_CLEARED_SETTINGS: Final = (
    "APT::Default-Release",
    "APT::Update::Error-Mode",
    "APT::Update::Pre-Invoke",
    "APT::Update::Post-Invoke",
    "APT::Update::Post-Invoke-Success",
)


class AptFailed(RuntimeError):
    """A package could not be downloaded or unpacked with apt."""

    def __init__(self, reason: str) -> None:
        super().__init__(without_credentials(reason))


class MirrorUnreachable(AptFailed):
    """A mirror did not respond, so it is of no use to ask it for another suite."""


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


def configured_sources(suite: str) -> list[Source]:
    """Return the machine's first source entry for each mirror of `suite`. Raises `AptFailed`."""
    places: dict[str, str] = {}
    for name in (suite, "stable", "oldstable", "testing", "unstable"):  # sources may use an alias
        for line in _list_entries(name):
            uri, _, place = line.partition(" ")
            places.setdefault(uri, place)
        if places:
            break
    try:
        return [Source.read(uri, place) for uri, place in places.items()]
    except (OSError, ValueError, IndexError) as problem:
        raise AptFailed(f"cannot read apt's sources: {problem}") from problem


def _list_entries(suite: str) -> list[str]:
    """Return a line with the URI and the place of each of the machine's entries for `suite`."""
    command = ["apt-get", "indextargets", "--no-release-info"]
    command += ["--format", "$(REPO_URI) $(SOURCESENTRY)"]
    command += ["Created-By: Packages", "Component: main", f"Release: {suite}"]
    # apt would parse the machine's indexes first, although the answer does not depend on them.
    with tempfile.TemporaryDirectory() as empty:
        command += [f"-oDir::State::lists={empty}", f"-oDir::State::status={empty}/status"]
        command += ["-oDir::Cache::pkgcache=", "-oDir::Cache::srcpkgcache="]
        return _run(command, cwd=Path("/")).stdout.splitlines()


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
        offer.source.unpack(list(dict.fromkeys([*packages, *needed])), root)


class Offer(NamedTuple):
    """The version of a package in one suite, and the apt instance that downloads it."""

    suite: str
    version: str
    source: IsolatedApt


def offers(
    package: str,
    work: Path,
    report: Callable[[str], None],
    too_old: Collection[str] = (),
    timeout_s: float = TIMEOUT_S,
) -> Iterator[Offer]:
    """Yield what the machine's own suite, unless it is `too_old`, and each newer one offers.

    The package indexes are kept in the folder `work`, and each may take `timeout_s` to download.
    Raises `AptFailed` if there is no offer.
    """
    if is_offline():
        raise AptFailed(REFUSAL)
    if not (shutil.which("apt-get") and shutil.which("dpkg-deb")):
        raise AptFailed("apt-get and dpkg-deb are required but not installed")
    distribution, own = release()
    sources = configured_sources(own)
    if not sources:
        raise AptFailed(f"apt has no mirror for {own}")
    newer = NEWER[distribution]
    later = newer[newer.index(own) + 1 :] if own in newer else newer
    tried: list[str] = []
    is_offered = False
    for suite in (*(() if own in too_old else (own,)), *later):
        for source in list(sources):
            report(f"looking for {package} in {suite} at {without_credentials(source.uri)}")
            try:
                private = _open_suite(source, distribution, suite, work, timeout_s)
            except AptFailed as problem:
                tried.append(f"{suite}: {problem}")
                if isinstance(problem, MirrorUnreachable):
                    sources.remove(source)
                continue
            if version := private.candidate(package):
                is_offered = True
                yield Offer(suite, version, private)
                break
            tried.append(f"{suite}: not found")
    if not is_offered:
        raise AptFailed("; ".join(tried))


def _open_suite(
    source: Source, distribution: str, suite: str, work: Path, timeout_s: float
) -> IsolatedApt:
    """Download a suite's index, verified with the source's own key or else the distribution's.

    A source may name a key that signs only the machine's own suite. Raises `AptFailed`.
    """

    def open_with(entry: Source) -> IsolatedApt:
        """Download the index with this source entry."""
        folder = Path(tempfile.mkdtemp(dir=work))
        private = IsolatedApt(folder, entry, suite, _COMPONENTS[distribution])
        private.update(timeout_s)
        return private

    keyring = f"/usr/share/keyrings/{distribution}-archive-keyring.gpg"
    try:
        return open_with(source)
    except MirrorUnreachable:
        raise
    except AptFailed:
        if Path(keyring).exists() and keyring not in source.options:
            with suppress(AptFailed):
                return open_with(Source(source.uri, f"[signed-by={keyring}]"))
        raise


class IsolatedApt:
    """An apt instance with a single source and its own state and cache directories."""

    def __init__(self, folder: Path, source: Source, suite: str, components: str) -> None:
        self._folder = folder.resolve()
        for name in ("state/lists/partial", "cache/archives/partial", "sources", "preferences"):
            (self._folder / name).mkdir(parents=True, exist_ok=True)
        (self._folder / "status").touch()  # nothing installed: no dependency is looked for
        (self._folder / "empty.list").touch()
        source.write(self._folder / "sources", suite, components)
        cleared = "".join(f"#clear {name};\n" for name in _CLEARED_SETTINGS)
        (self._folder / "apt.conf").write_text(cleared)
        settings = {
            "Dir::State": "state",
            "Dir::State::status": "status",
            "Dir::Cache": "cache",
            "Dir::Etc::SourceList": "empty.list",
            "Dir::Etc::SourceParts": "sources",
            "Dir::Etc::PreferencesParts": "preferences",
        }
        self._options = [
            f"--config-file={self._folder / 'apt.conf'}",
            *(f"-o{key}={self._folder / value}" for key, value in settings.items()),
            "-oDir::Etc::Preferences=/dev/null",
            # Container images turn this cache off, and every command would parse the index again.
            "-oDir::Cache::pkgcache=pkgcache.bin",
            "-oAcquire::GzipIndexes=false",
            "-oAcquire::Languages=none",
            "-oAcquire::Retries=2",
            "-oAcquire::IndexTargets::deb::Contents-deb::DefaultEnabled=false",
            "-oAcquire::IndexTargets::deb::DEP-11::DefaultEnabled=false",
            # Root's apt would drop to a user who cannot write here.
            "-oAPT::Sandbox::User=",
        ]

    def update(self, timeout_s: float) -> None:
        """Download the package index. Raises `AptFailed`.

        apt fails if the mirror lacks the suite or a valid signature. After a network error it only
        warns and exits with 0, which is how the two cases are told apart.
        """
        done = _run(["apt-get", *self._options, "-q", "update"], self._folder, timeout_s)
        lists = self._folder / "state/lists"
        if done.stderr and not any(lists.glob("*_Packages*")):
            has_responded = any(lists.glob("*Release"))
            raise (AptFailed if has_responded else MirrorUnreachable)(_reason(done))

    def candidate(self, package: str) -> str | None:
        """Returns the version of a package that apt would download; None if it has none."""
        text = _run(["apt-cache", *self._options, "policy", package], cwd=self._folder).stdout
        match = re.search(r"Candidate: (\S+)", text)
        return match.group(1) if match and match.group(1) != "(none)" else None

    def dependencies(self, package: str, pattern: str) -> list[str]:
        """Lists a Debian package's transitive dependencies that match `pattern` and are needed."""
        simulate = ["--simulate", "--no-install-recommends", "install", package]
        plan = _run(["apt-get", *self._options, *simulate], cwd=self._folder).stdout
        listing = _run(["dpkg-query", "-Wf", "${db:Status-Status} ${Package}\n"], cwd=self._folder)
        installed = re.findall(r"^installed (lib\S+)", listing.stdout, re.MULTILINE)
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


def _run(
    command: list[str], cwd: Path, timeout_s: float = TIMEOUT_S
) -> subprocess.CompletedProcess[str]:
    """Run an apt or dpkg command. Raises `AptFailed`."""
    try:
        done = subprocess.run(
            command,
            cwd=cwd,
            env={**os.environ, "LC_ALL": "C"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise MirrorUnreachable(f"{command[0]} did not finish in {timeout_s:g} s") from None
    except OSError as problem:
        raise AptFailed(f"{command[0]}: {problem}") from problem
    if done.returncode != 0:
        raise AptFailed(f"{command[0]}: {_reason(done)}")
    return done


def _reason(done: subprocess.CompletedProcess[str]) -> str:
    """Return apt's errors and warnings. The cause, such as a missing key, is often a warning."""
    lines = [line for line in done.stderr.splitlines() if not line.startswith("N:")]
    # `update` prints an HTTP status, such as 401 or 407, only in its progress output.
    causes = re.findall(r"^Err:.*\n +(.+)", done.stdout, re.MULTILINE)
    lines += [f"({cause})" for cause in dict.fromkeys(causes) if cause not in done.stderr]
    return " ".join(lines) or f"status {done.returncode}"


if __name__ == "__main__":
    try:
        fetch(sys.argv[2:], Path(sys.argv[1]).absolute(), print)
    except AptFailed as failure:
        sys.exit(f"{sys.argv[2]} could not be fetched: {failure}")
