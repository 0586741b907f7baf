"""Installation from the lock file, with real pip and wheels that the test builds."""

import hashlib
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pip
import pytest

from deploy import packages
from deploy.state import PROJECT

SETTINGS = """
[build-system]
requires = []
[project]
dependencies = ["base>=1"]
optional-dependencies = { review = ["matrix"], hosts = ["playbooks"] }
"""
SCRIPTS = {"playbooks": "ansible-playbook = playbooks:main"}
USE_EXTRA = "from deploy.packages import add_extra; add_extra('review'); import matrix"


def locked_wheel(folder, name):
    """Write a wheel, and return its entry for the lock file."""
    path = folder / f"{name}-1-py3-none-any.whl"
    metadata = {
        "METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
        "RECORD": "",
        "entry_points.txt": f"[console_scripts]\n{SCRIPTS.get(name, '')}",
    }
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{name}.py", "import sys\ndef main(): print(sys.argv[1:])")
        for file, text in metadata.items():
            wheel.writestr(f"{name}-1.dist-info/{file}", text)
    return f"{name}==1 --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}\n"


@pytest.fixture
def run(tmp_path):
    """Runs a program of an empty environment in a small project."""
    root = tmp_path / "Example Co., Ltd"
    (root / "deploy").mkdir(parents=True)
    for name in ("__init__.py", "download_policy.py", "packages.py", "state.py"):
        shutil.copy(PROJECT / "deploy" / name, root / "deploy")
    (root / "pyproject.toml").write_text(SETTINGS)
    entries = [locked_wheel(tmp_path, name) for name in ("base", "matrix", "playbooks")]
    (root / "deploy/requirements.lock").write_text("".join(["#\n", *entries]))
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", root / ".venv"], check=True)
    (root / "pip").symlink_to(Path(pip.__file__).parent)
    (next(root.glob(".venv/lib/*/site-packages")) / "project.pth").write_text(str(root))
    env = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path), "PIP_CONFIG_FILE": os.devnull}

    def run_program(name, *arguments, **variables):
        command = [root / ".venv/bin" / name, *arguments]
        variables = env | variables
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)

    return run_program


@pytest.mark.soak(ci=True)
def test_extras_are_added_on_first_use_and_only_with_the_locked_hash(run, tmp_path):
    assert run("python", "-m", "deploy.packages").stderr == "kessai: installing base\n"
    (wheel,) = tmp_path.glob("matrix*.whl")
    original = wheel.read_bytes()
    wheel.write_bytes(original + b"\0")
    refused = run("python", "-c", USE_EXTRA)
    assert refused.returncode == 1
    assert "HASHES" in refused.stderr
    wheel.write_bytes(original)
    for message in ("kessai: installing matrix\n", ""):
        used = run("python", "-c", USE_EXTRA)
        assert (used.returncode, used.stdout, used.stderr) == (0, "", message)
    assert run("ansible-playbook", "-i", "two words").stdout == "['-i', 'two words']\n"


@pytest.mark.soak(ci=True)
def test_offline_setting_refuses_a_missing_package_and_accepts_an_installed_one(run):
    install = ("python", "-m", "deploy.packages")
    refused = run(*install, KESSAI_OFFLINE="1")
    assert refused.returncode == 1
    assert "base: KESSAI_OFFLINE" in refused.stderr
    assert run(*install, KESSAI_OFFLINE="0").returncode == 0
    assert run(*install, KESSAI_OFFLINE="1").returncode == 0


def test_nothing_is_added_to_an_environment_that_the_user_made(run):
    assert "No module named 'matrix'" in run("python", "-c", USE_EXTRA).stderr


def test_first_installation_has_no_extra_and_all_has_the_whole_lock_file():
    first = packages.select([])
    assert {"locust", "gevent", "hatchling", "grpcio-tools"} <= first
    assert first.isdisjoint({"playwright", "mypy", "numpy", "ansible-core", "psycopg"})
    assert packages.select(["postgres"]) - first == {"psycopg", "psycopg-binary"}
    assert packages.select(["all"]) == {name for name, _ in packages.lock_file_entries()}


def test_unknown_extra_is_refused_with_the_choices():
    with pytest.raises(packages.InstallError, match=r"'reveiw'.* review"):
        packages.select(["reveiw"])
