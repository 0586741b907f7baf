"""`kessai up --download-only` and the table of downloads. Run this module to write the table."""

import dataclasses
import json
import os
import re
import socket

import pytest

from deploy.cli import downloads
from deploy.clusters import ClusterError
from deploy.local.postgres import patroni
from deploy.local.tools import wheels
from deploy.local.tools.tool import ToolMissing
from deploy.state import PROJECT
from loadtest.reports.markdown import Markers
from tests.compatibility.command_line import kessai
from tests.house import sources

PAGE = PROJECT / "docs/environment.md"
MARKERS = Markers(
    "<!-- downloads: made by `python -m tests.deploy.cli.test_downloads` -->",
    "<!-- end of downloads -->",
)
NAMES = [download.name for download in downloads.DOWNLOADS]


def table_lines():
    lines = ["| name | what | needed for | from |", "|---|---|---|---|"]
    for row in downloads.DOWNLOADS:
        lines.append(f"| `{row.name}` | {row.content} | {row.needed_for} | {row.source} |")
    return lines


def test_table_in_the_manual_matches_the_list():
    assert MARKERS.fill(PAGE.read_text(), table_lines()) == PAGE.read_text()


def test_list_names_the_package_of_every_tool_in_the_source():
    product = [path for path in sources() if not path.is_relative_to(PROJECT / "tests")]
    source = "".join(path.read_text() for path in product)
    packages = set(re.findall(r'Tool\(\s*packages=\("([^"]+)"', source))
    assert {"etcd-server", "spin", "mmdebstrap"} <= packages
    assert packages <= set(re.findall(r"`([^`]+)`", str(table_lines())))


def replace_fetchers(monkeypatch, failing=""):
    """Make every download instant, and return the list that records them."""
    fetched = []

    def stand_in(download):
        def fetch(report):
            report("progress")
            if download.name == failing:
                raise ClusterError("the mirror is down")
            fetched.append(download.name)
            return "here"

        return dataclasses.replace(download, fetch=fetch)

    monkeypatch.setattr(downloads, "DOWNLOADS", [stand_in(row) for row in downloads.DOWNLOADS])
    return fetched


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], [name for name in NAMES if name != "containers"]),
        (["all"], NAMES),
        (["nft, etcd"], ["etcd", "nft"]),
    ],
)
def test_command_fetches_the_chosen_downloads(arguments, expected, monkeypatch):
    fetched = replace_fetchers(monkeypatch)
    result = kessai("up", "--download-only", *arguments, "--json")
    assert result.exit_code == 0
    assert list(json.loads(result.stdout)["downloads"]) == fetched == expected


def test_failed_download_fails_the_command_after_the_others(monkeypatch):
    fetched = replace_fetchers(monkeypatch, failing="etcd")
    result = kessai("up", "--download-only", "etcd,nft")
    assert (result.exit_code, fetched) == (1, ["nft"])
    assert "etcd: the mirror is down" in result.stderr


@pytest.mark.parametrize("names", ["etcd,ntf", ""])
def test_unknown_download_is_refused_before_any_is_fetched(names, monkeypatch):
    fetched = replace_fetchers(monkeypatch)
    result = kessai("up", f"--download-only={names}")
    assert (result.exit_code, fetched) == (2, [])
    assert "faketime" in result.stderr


def test_offline_setting_stops_pip(tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("KESSAI_OFFLINE", "1")
    with pytest.raises(ToolMissing, match="KESSAI_OFFLINE"):
        patroni.find(tools=tmp_path)
    with pytest.raises(ClusterError, match="KESSAI_OFFLINE"):
        wheels.install(wheels.requirements({"click"}), tmp_path)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("variable", ["PIP_INDEX_URL", "PIP_PROXY"])
def test_error_of_pip_holds_no_credential(variable, tmp_path, monkeypatch):
    for name in [name for name in os.environ if re.search("^PIP_|_PROXY$", name.upper())]:
        monkeypatch.delenv(name)
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed_port.getsockname()[1]}"
        monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
        monkeypatch.setenv("PIP_RETRIES", "1")
        monkeypatch.setenv("PIP_INDEX_URL", f"http://{address}/secret-path/simple")
        monkeypatch.setenv(variable, f"http://ci:secret-word@{address}/secret-path/simple")
        with pytest.raises(ClusterError, match="refused") as failure:
            wheels.install(wheels.requirements({"click"}), tmp_path)
    assert "secret" not in str(failure.value)


if __name__ == "__main__":
    MARKERS.update(PAGE, table_lines())
