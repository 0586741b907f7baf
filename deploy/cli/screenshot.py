"""Takes the screenshots in docs/ with headless Chromium."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path

import click


def photograph(address: str, picture: Path, size: str = "1200,1340") -> None:
    """Have Chromium take a picture of the top of a page. Raises `click.UsageError`."""
    program = shutil.which("chromium") or shutil.which("google-chrome")
    if program is None:
        raise click.UsageError("no Chromium for the picture: apt-get install chromium")
    with tempfile.TemporaryDirectory() as folder:
        options = ["--headless=new", "--no-sandbox", "--hide-scrollbars", f"--window-size={size}"]
        options += [f"--user-data-dir={folder}", f"--screenshot={picture}", address]
        done = subprocess.run([program, *options], capture_output=True, timeout=120, check=False)
    if done.returncode:
        raise click.UsageError(f"{program} ended with {done.returncode}: {done.stderr.decode()}")
