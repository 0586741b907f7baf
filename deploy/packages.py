"""Installs packages from deploy/requirements.lock into the environment that the launcher made.

The launcher runs `python -m deploy.packages` before anything is installed, so this module
uses only the standard library. A command that needs an extra of pyproject.toml calls `add_extra`.
"""

import fcntl
import importlib
import os
import re
import shlex
import signal
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Final

from deploy.download_policy import REFUSAL, is_offline, without_credentials
from deploy.state import PROJECT

_ENVIRONMENT: Final = Path(sys.prefix)
_RECORD: Final = _ENVIRONMENT / "kessai-packages"
"""Lists the packages whose installation has finished. Only the launcher's environment has it."""

_PROGRAMS: Final = {
    "hosts": ("ansible", "ansible-playbook"),
    "dev": ("lint-imports", "mypy", "ruff"),
}
"""The programs of each extra that users run without the launcher."""

# pip replaces this file with the real program. The variable ends the loop if it has not.
_PLACEHOLDER: Final = """\
#!/bin/sh
[ "${{KESSAI_INSTALLED-}}" != "$0" ] || {{ echo "$0 is damaged: delete "{folder} >&2; exit 1; }}
{python} -I -m deploy.packages {extra} && KESSAI_INSTALLED=$0 exec "$0" "$@"
"""
_MODULE: Final = (sys.executable, "-I", "-m")
_DOWNLOADERS: Final = 4
_IGNORED_SETTINGS: Final = ("PIP_TARGET", "PIP_PREFIX", "PIP_ROOT", "PIP_CONSTRAINT")


class InstallError(Exception):
    """Packages could not be installed. The message names the cause."""


def lock_file_entries(project: Path = PROJECT) -> list[tuple[str, str]]:
    """Return the package name and full text of each entry in a checkout's requirements.lock."""
    lock = (project / "deploy" / "requirements.lock").read_text()
    return [(entry.partition("==")[0], entry) for entry in re.split(r"\n(?=[a-z])", lock)[1:]]


def with_dependencies(requirements: Iterable[str]) -> set[str]:
    """Return the names of the required packages and of all their dependencies in the lock file."""
    found = {re.split(r"[^\w-]", each)[0].lower().replace("_", "-") for each in requirements}
    users = [
        (name, set(entry.partition("# via")[2].split())) for name, entry in lock_file_entries()
    ]
    while more := {name for name, via in users if via & found} - found:
        found |= more
    return found


def select(extras: Iterable[str]) -> set[str]:
    """Return the packages that build and run Kessai with `extras`, where `all` is every extra.

    Raises `InstallError` for an unknown extra.
    """
    settings = tomllib.loads((PROJECT / "pyproject.toml").read_text(encoding="utf-8"))
    optional = settings["project"]["optional-dependencies"]
    optional["all"] = [each for group in optional.values() for each in group]
    wanted = [*settings["build-system"]["requires"], *settings["project"]["dependencies"]]
    for extra in extras:
        if extra not in optional:
            raise InstallError(f"there is no extra {extra!r}: choose from {', '.join(optional)}")
        wanted += optional[extra]
    return with_dependencies(wanted)


def install(extras: Sequence[str], former: Iterable[str] = ()) -> None:
    """Install what `extras` still lack, and those `former` packages that are still locked.

    If nothing is missing, it needs neither a network nor write access. Raises `InstallError`.
    """
    wanted = select(extras) | with_dependencies(former)
    wanted &= {name for name, _ in lock_file_entries()}
    if wanted <= _installed():
        return
    if is_offline():
        raise InstallError(f"cannot install {_describe(wanted - _installed())}: {REFUSAL}")
    try:
        with _RECORD.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if missing := wanted - _installed():
                print(f"kessai: installing {_describe(missing)}", file=sys.stderr)
                _install_wheels(missing)
                _write_placeholders()
                with _RECORD.open("a") as record:
                    record.write("".join(f"{name}\n" for name in sorted(missing)))
    except OSError as problem:
        raise InstallError(f"cannot install into {_ENVIRONMENT}: {problem}") from problem
    importlib.invalidate_caches()


def is_managed() -> bool:
    """Whether the launcher made this environment, so that Kessai may add packages to it."""
    return _RECORD.exists() and (PROJECT / "pyproject.toml").exists()


@cache
def add_extra(extra: str) -> None:
    """Install an extra if it is missing and the launcher manages this environment.

    A failure is only printed. The caller must check for its modules in any case, because Kessai
    never changes an environment that the user made.
    """
    if is_managed():
        try:
            install([extra])
        except InstallError as problem:
            print(f"kessai: {problem}", file=sys.stderr)


def _installed() -> set[str]:
    """Return the names of the packages whose installation has finished."""
    return set(_RECORD.read_text().split()) if _RECORD.exists() else set()


def _describe(names: set[str]) -> str:
    """List a few packages, or count many."""
    return ", ".join(sorted(names)) if len(names) <= 6 else f"{len(names)} locked packages"


def _install_wheels(names: set[str]) -> None:
    """Download the locked wheels of `names`, install and compile them. Raises `InstallError`."""
    entries = [entry for name, entry in lock_file_entries() if name in names]
    with tempfile.TemporaryDirectory(dir=_ENVIRONMENT) as work:
        # Most of pip's time goes into fetching and parsing one index page after another.
        shares = [entries[first::_DOWNLOADERS] for first in range(_DOWNLOADERS)]
        _run_pip(["download", f"--dest={work}"], filter(None, shares))
        options = ["--no-index", f"--find-links={work}", "--no-user", "--no-compile"]
        if _RECORD.exists():
            options.append("--ignore-installed")  # an interrupted pip may have left half a package
        _run_pip(["install", *options], [entries])
    # pip would compile on one core, and also what Kessai never imports.
    unused = r"site-packages/(.*/tests?|ansible_test|pip|setuptools|pygments/lexers)/"
    compile_all = [
        *_MODULE,
        "compileall",
        "-qq",
        "-j0",
        "-x",
        unused,
        sysconfig.get_path("purelib"),
    ]
    subprocess.run(compile_all, capture_output=True, check=False)


def _run_pip(arguments: Sequence[str], shares: Iterable[Sequence[str]]) -> None:
    """Run one pip for each share of lock file entries, all at once. Raises `InstallError`."""
    command = [*_MODULE, "pip", *arguments, "--no-deps", "--require-hashes", "--only-binary=:all:"]
    command += ["--quiet", "--no-input", "--disable-pip-version-check", "-r", "/dev/stdin"]
    env = {name: value for name, value in os.environ.items() if name not in _IGNORED_SETTINGS}
    with ExitStack() as stack:
        started = []
        for entries in shares:
            pinned, log = (stack.enter_context(tempfile.TemporaryFile("w+")) for _ in range(2))
            pinned.write("\n".join(entries))
            pinned.seek(0)
            pip = subprocess.Popen(command, stdin=pinned, stdout=log, stderr=log, env=env)
            stack.enter_context(pip)
            stack.callback(pip.send_signal, signal.SIGINT)  # pip then deletes its temporary files
            started.append((pip, log))
        for pip, log in started:
            if pip.wait():
                log.seek(0)
                cause = without_credentials("".join(log.readlines()[-15:]).rstrip())
                raise InstallError(f"pip could not {arguments[0]} the packages:\n{cause}")


def _write_placeholders() -> None:
    """Stand in for each program of a missing extra, with a script that installs and runs it."""
    python = shlex.quote(sys.executable)
    folder = shlex.quote(str(_ENVIRONMENT))
    for extra, programs in _PROGRAMS.items():
        for path in (_ENVIRONMENT / "bin" / name for name in programs):
            if not path.exists():
                path.write_text(_PLACEHOLDER.format(python=python, folder=folder, extra=extra))
                path.chmod(0o755)


def main(extras: str = "", former: str = "") -> None:
    """Call `install` with names that are separated by commas or spaces. Exit with 1 if it fails."""
    try:
        install(extras.replace(",", " ").split(), former.split())
    except InstallError as problem:
        sys.exit(f"kessai: {problem}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main(*sys.argv[1:])
