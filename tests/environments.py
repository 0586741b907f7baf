"""New virtual environments, for tests of what `pip install` gives a user."""

import re
import shutil
import subprocess
import sys
import tomllib
from importlib import metadata

from tests.test_wheel import LEFT_OUT, PROJECT

MISTYPED = """\
import {module} as kessai
async def pay(client: kessai.Client, other: kessai.AsyncClient) -> None:
    client.sale('1', 'tok')
    client.sale(1, 'tok', service='credit')
    (await other.sale(1, 'tok')).missing
"""


class Environment:
    """An empty virtual environment. It has no pip, so it holds only what a test installs."""

    def __init__(self, root):
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", root], check=True)
        self.python = root / "bin/python"
        self.kessai = root / "bin/kessai"
        (self.site,) = {each.resolve() for each in root.glob("lib/*/site-packages")}

    def pip(self, *arguments):
        pip = [sys.executable, "-m", "pip", "--python", self.python]
        subprocess.run([*pip, *arguments], check=True)

    def install(self, *arguments):
        self.pip("install", "--quiet", "--no-compile", *arguments)

    def distributions(self):
        """Return the version of each installed distribution, by name."""
        return {each.name: each.version for each in metadata.distributions(path=[str(self.site)])}

    def run(self, *arguments, cwd=None):
        """Run Python and return the completed process. Its errors appear in a failure's report."""
        done = subprocess.run(
            [self.python, "-E", *arguments], cwd=cwd or self.site, capture_output=True, text=True
        )
        print(done.stderr)
        return done

    def type_errors(self, module, directory):
        """Add a file with three mistakes, and return where strict mypy reports errors."""
        (directory / "wrong.py").write_text(MISTYPED.format(module=module))
        mypy = [sys.executable, "-m", "mypy", "--strict", "--python-executable", self.python, "."]
        output = subprocess.run(mypy, cwd=directory, capture_output=True, text=True).stdout
        print(output)
        return re.findall(r"(\S+): error", output)


def copy_project(target):
    """Copy the working tree, without its generated stubs."""
    shutil.copytree(PROJECT, target, ignore=shutil.ignore_patterns(*LEFT_OUT, "*_pb2*"))
    return target


def git_url(source):
    """Commit a copy of the project, and return its URL for pip."""
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com"]
    commit = ["commit", "-qm", "test", "--allow-empty", "--no-gpg-sign", "--no-verify"]
    for arguments in (["init", "-q"], ["add", "."], commit):
        subprocess.run([*git, *arguments], cwd=source, check=True)
    return f"git+{source.as_uri()}"


def build(source, kind):
    """Build a "wheel" or an "sdist" with the locked build tools, and return its path."""
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", kind], cwd=source, check=True)
    (built,) = source.glob("dist/*.whl" if kind == "wheel" else "dist/*.tar.gz")
    return built


def lower_bounds(source):
    """Pin each dependency to its declared lower bound, including every extra except dev."""
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    extras = project.get("optional-dependencies", {})
    declared = [each for name in extras if name != "dev" for each in extras[name]]
    declared += project["dependencies"]
    assert all(">=" in each for each in declared), declared
    return [each.replace(">=", "==") for each in declared]


def add_application(directory):
    """Create an application's own packages, named like the server's."""
    for name in ("coordinator", "deploy", "loadtest", "node"):
        (directory / name).mkdir()
        (directory / name / "__init__.py").write_text("OWNER = 'application'\n")
