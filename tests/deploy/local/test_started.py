"""Which cluster is up."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

import deploy.cli.options
from deploy.cli.options import topology_option, topology_or_default
from deploy.local import started
from deploy.local.folder import Folder
from deploy.local.program import Program
from deploy.topology import Topology
from kessai import main
from tests.deploy import small

Option = Callable[[Callable[..., None]], Callable[..., None]]
SLEEP = (sys.executable, "-c", "import time; time.sleep(600)")


@pytest.fixture
def clusters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(deploy.cli.options, "CLUSTERS", tmp_path)
    return tmp_path


def put(clusters: Path, name: str) -> Path:
    """A cluster as `up` leaves it, without its programs."""
    root = clusters / name
    Folder(root).prepare(small.topology(name), in_use=False)
    started.mark_up(root)
    return root


def asked(option: Option = topology_option, *arguments: str) -> Result:
    """What a command with this option is given."""

    @click.command()
    @option
    def command(topology: Topology) -> None:
        click.echo(topology.cluster)

    return CliRunner().invoke(command, arguments)


def test_the_cluster_that_is_up_is_meant(clusters: Path) -> None:
    put(clusters, "mine")
    assert asked().output == "mine\n"
    assert asked(topology_or_default).output == "mine\n"
    assert asked(topology_or_default, "-t", "one-site-3node").output == "one-site\n"
    never = asked(topology_option, "-t", "one-site-3node")
    assert never.exit_code == 2
    assert "one-site is not up: `kessai up` with the same option starts it" in never.output


def test_with_none_up_commands_say_so_and_up_takes_the_default(clusters: Path) -> None:
    nothing = asked()
    assert nothing.exit_code == 2
    assert nothing.output == "Error: no cluster is up: `kessai up` starts one\n"
    assert asked(topology_or_default).output == "renewed\n"
    down = CliRunner().invoke(main, ["down"])
    assert (down.exit_code, down.output) == (0, "no cluster is up\n")


def test_with_several_up_one_has_to_be_named_and_its_name_will_do(clusters: Path) -> None:
    put(clusters, "mine")
    put(clusters, "yours")
    unclear = asked()
    assert unclear.exit_code == 1
    assert "2 clusters are up: mine, yours; select one, as in --topology mine" in unclear.output
    assert asked(topology_option, "--topology", "yours").output == "yours\n"


def test_a_cluster_that_died_is_up_until_another_is_started(clusters: Path) -> None:
    dead, alive = put(clusters, "dead"), put(clusters, "alive")
    program = Program("a1", alive)
    program.start(SLEEP, clusters, {})
    try:
        assert started.started(clusters) == [alive, dead]
        started.mark_dead_clusters_down(clusters, but="new")
        assert started.started(clusters) == [alive]
    finally:
        program.kill()


def test_what_a_cutover_has_changed_is_not_started_as_it_was(clusters: Path) -> None:
    root = put(clusters, "one-site")
    (root / started.CUT_OVER).touch()
    refused = CliRunner().invoke(main, ["up", "-t", "one-site-3node"])
    assert refused.exit_code == 1
    assert "`kessai up -t one-site` starts it as it is now" in refused.output
