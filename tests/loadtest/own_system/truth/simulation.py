"""Runs cases in another process, because virtual time cannot be undone."""

import json
import subprocess
import sys

from deploy.state import PROJECT


def simulate(*arguments):
    command = [sys.executable, "-m", __package__, *map(str, arguments)]
    done = subprocess.run(command, cwd=PROJECT, stdout=subprocess.PIPE, check=True)
    return [json.loads(line) for line in done.stdout.splitlines()]
