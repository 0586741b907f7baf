"""The command that starts Locust."""

import subprocess
from pathlib import Path

import pytest

from loadtest.load import generator


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("name", ["Example Co. Ltd", "Example Co., Ltd"])
def test_locust_finds_the_terminals_wherever_kessai_is_installed(name, tmp_path, monkeypatch):
    (tmp_path / name).symlink_to(Path(generator.__file__).parent)
    monkeypatch.setattr(generator, "__file__", str(tmp_path / name / "generator.py"))
    command = generator.web_page(["127.0.0.1:1"], 0, ["--list"])
    listed = subprocess.check_output(
        command, cwd=tmp_path, env=generator.environment(tmp_path), text=True
    )
    assert "Shop" in listed
