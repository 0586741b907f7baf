"""A checkout of release 0.9.0, whose package runs on the hosts' own Python."""

import os
import subprocess
from pathlib import Path

from deploy.local import etcd
from deploy.state import PROJECT

COMMIT = "2a4a3e1"


def check_out(folder: Path) -> Path:
    """Install the release in a new folder, with all that its `bundle` needs. Needs a network."""
    folder.mkdir()
    archive = subprocess.check_output(["git", "archive", COMMIT], cwd=PROJECT)
    subprocess.run(["tar", "x"], input=archive, cwd=folder, check=True)
    variables = {"KESSAI_PYTHON": "/usr/bin/python3", "KESSAI_EXTRAS": "hosts"}
    command = ["./kessai", "up", "--download-only", "bundle"]
    subprocess.run(command, cwd=folder, env=os.environ | variables, check=True)
    return folder


def kessai_command(checkout: Path) -> list[object]:
    """The release's `kessai`, with the etcd that this checkout packages."""
    return ["env", f"KESSAI_ETCD={etcd.find()}", checkout / ".venv/bin/kessai"]
