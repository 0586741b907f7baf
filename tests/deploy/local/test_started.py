"""How commands select the running cluster."""

import os
import sys
from collections.abc import Callable
from pathlib import Path

import click
import msgspec
import pytest
from click.testing import CliRunner, Result

import deploy.cli.options
from deploy.cli.options import topology_option, topology_or_default
from deploy.local import started
from deploy.local.folder import Folder
from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.local.program import Program
from deploy.local.source_file import remember_source
from deploy.topology import Topology, with_certificates
from deploy.topology.toml_file import topology_toml
from kessai import main
from loadtest.runs.folders import reserve_cluster_folder
from tests.deploy import small

Option = Callable[[Callable[..., None]], Callable[..., None]]
SLEEP = (sys.executable, "-c", "import time; time.sleep(600)")


@pytest.fixture
def clusters(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(deploy.cli.options, "CLUSTERS", tmp_path)
    return tmp_path


def mark_cluster_up(clusters: Path, name: str) -> Path:
    """A cluster as `up` leaves it, without its programs."""
    root = clusters / name
    Folder(root).prepare(small.topology(name), in_use=False)
    started.mark_up(root)
    return root


def selected_cluster(option: Option = topology_option, *arguments: str) -> Result:
    """Run a command that prints the name of the cluster that `option` selects."""

    @click.command()
    @option
    def command(topology: Topology) -> None:
        click.echo(topology.cluster)

    return CliRunner().invoke(command, arguments)


def test_commands_default_to_the_running_cluster(clusters: Path) -> None:
    mark_cluster_up(clusters, "mine")
    assert selected_cluster().output == "mine\n"
    assert selected_cluster(topology_or_default).output == "mine\n"
    assert selected_cluster(topology_or_default, "-t", "one-site-3node").output == "one-site\n"
    never = selected_cluster(topology_option, "-t", "one-site-3node")
    assert never.exit_code == 2
    assert "one-site is not up: `kessai up` with the same option starts it" in never.output


def test_stopping_a_local_cluster_does_not_mark_its_compose_twin_as_down(clusters: Path) -> None:
    twin = clusters / "mine-compose"
    topology = msgspec.structs.replace(small.topology("mine"), tls=str(twin / "certificates"))
    Folder(twin).prepare(topology, in_use=False)
    started.mark_down(mark_cluster_up(clusters, "mine"))
    assert selected_cluster(topology_option, "-t", "mine").exit_code == 2
    assert selected_cluster(topology_option, "-t", "mine-compose").exit_code == 0


def test_commands_fail_without_a_running_cluster_and_up_uses_the_default_topology(
    clusters: Path,
) -> None:
    nothing = selected_cluster()
    assert nothing.exit_code == 2
    assert nothing.output.startswith("Error: no cluster is up: `kessai up` starts one")
    assert selected_cluster(topology_or_default).output == "renewed\n"
    down = CliRunner().invoke(main, ["down"])
    assert (down.exit_code, down.output) == (0, "no cluster is up\n")


def test_cluster_of_a_drill_is_suggested_only_while_it_runs(clusters: Path) -> None:
    root = mark_cluster_up(clusters / "elsewhere", "drill")
    started.remove_markers(root)
    (clusters / "drill").symlink_to(root)
    with reserve_cluster_folder(root):  # the drill lives, although it has killed every process
        during = selected_cluster()
    assert during.exit_code == 2
    assert "-t drill" in during.stderr
    assert "drill" not in selected_cluster().stderr


def test_cluster_must_be_selected_by_name_when_several_are_up(clusters: Path) -> None:
    mark_cluster_up(clusters, "mine")
    mark_cluster_up(clusters, "yours")
    unclear = selected_cluster()
    assert unclear.exit_code == 1
    assert "2 clusters are up: mine, yours; select one, as in --topology mine" in unclear.output
    assert selected_cluster(topology_option, "--topology", "yours").output == "yours\n"


def test_crashed_local_cluster_stays_marked_as_started_until_another_is_started(
    clusters: Path,
) -> None:
    """A local cluster whose processes died stays selected until another cluster is started."""
    dead, alive = mark_cluster_up(clusters, "dead"), mark_cluster_up(clusters, "alive")
    program = Program("a1", alive)
    program.start(SLEEP, clusters, {})
    try:
        assert started.started(clusters) == [alive, dead]
        started.mark_dead_clusters_down(clusters, but="new")
        assert started.started(clusters) == [alive]
    finally:
        program.kill()


def test_up_refuses_the_old_topology_after_a_cutover(clusters: Path) -> None:
    """After a migration, `kessai up` rejects the old topology and prints the command to use."""
    root = mark_cluster_up(clusters, "one-site")
    (root / started.CUT_OVER).touch()
    refused = CliRunner().invoke(main, ["up", "-t", "one-site-3node"])
    assert refused.exit_code == 1
    assert "`kessai up -t one-site` starts it as it is now" in refused.output


def test_default_cluster_resumes_its_stored_topology_even_in_a_moved_folder(clusters: Path) -> None:
    mine = msgspec.structs.replace(small.topology("renewed"), tls="")
    stored = with_certificates(mine, Path("/elsewhere", clusters.name, "renewed"))
    Folder(clusters).write(clusters / "renewed/topology.json", msgspec.json.encode(stored))
    assert deploy.cli.options.local_or_default_topology() == mine


def test_commands_warn_while_the_source_of_the_stored_topology_has_edits(clusters: Path) -> None:
    folder = Folder(mark_cluster_up(clusters, "mine"))
    stored = folder.topology()
    file = clusters / "mine.toml"
    file.write_bytes(topology_toml(stored))
    os.utime(file, (0, 0))
    remember_source(folder.root, file)
    file.touch()
    assert selected_cluster().stderr == ""
    file.write_bytes(topology_toml(msgspec.structs.replace(stored, copies_min=1)))
    assert "`copies_min` is 2, not 1" in selected_cluster().stderr
    folder.prepare(small.topology("mine"), in_use=False)  # from another source
    assert selected_cluster().stderr == ""


def test_a_temporary_cluster_takes_no_marker_from_the_last_one_in_its_folder(
    clusters: Path,
) -> None:
    root = mark_cluster_up(clusters, "drill")
    topology = small.topology("drill")
    for mark in (started.mark_up, started.mark_down):  # as after a drill that was killed
        mark(root)
        with opened(Kind.PROCESSES, topology, root):
            assert not started.started(clusters)
            assert not started.is_down(root, topology)
