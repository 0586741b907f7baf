"""The [postgres] table, and what is generated from it."""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from psycopg.conninfo import conninfo_to_dict

from coordinator.runtime.settings import dump
from deploy.clusters.interface import NotAble
from deploy.hosts.database_files import relocate_dsn
from deploy.local.kinds import Kind
from deploy.local.open import opened
from deploy.local.postgres.patroni import synchronous_count
from deploy.topology import FOLDER, TopologyError, decode, find, load, with_certificates
from deploy.topology.postgres import Postgres, format_dsn
from tests.compatibility.command_line import kessai


def edited(folder, new, old='# dsn = "service=kessai"'):
    path = folder / "topology.toml"
    text = (FOLDER / "postgres-two-sites.toml").read_text()
    path.write_text(
        'tls = "off"\ncluster = "edited"' + text.split('two-sites"')[1].replace(old, new)
    )
    return path


@pytest.mark.parametrize(
    "dsn",
    [
        "host=localhost password=hunter2",
        "host=localhost PASSWORD = hunter2",
        "sslpassword=hunter2",
        "postgresql://kessai:hunter2@localhost/kessai",
        "postgresql://kessai:hunter2/x@localhost/kessai",
        "postgres://localhost/kessai?%70assword=hunter2",
        "kessai:hunter2@localhost",
        "",
    ],
)
def test_a_dsn_with_a_password_or_bad_syntax_is_refused_without_being_quoted(tmp_path, dsn):
    with pytest.raises(TopologyError, match=r"postgres\.dsn") as refusal:
        load(edited(tmp_path, f'dsn = "{dsn}"'))
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("copies_min = 2", "copies_min = 7", "at most 6"),
        ("copies_min = 2", "copies_min = 0", "at least 1"),
        (":7302", ":7701", "PostgreSQL of a1: .* already used for metrics of a2"),
        (":7202", ":65000", "Patroni of a2"),
        ('name = "b"', 'name = "b"\nbatch_every_ms = 5', "no batch_every_ms"),
        ("[postgres]", "[postgres.patroni]\nttl_s = 5", "at least 20"),
        ("[postgres]", "[postgres.patroni]\nretry_timeout_s = 10", "expected ttl_s"),
    ],
)
def test_invalid_postgres_section_of_a_topology_is_refused(tmp_path, old, new, message):
    with pytest.raises(TopologyError, match=message):
        load(edited(tmp_path, new, old))


@settings(derandomize=True, max_examples=50)
@given(st.text("'\\ =\n/a決", min_size=1))
def test_any_file_path_round_trips_through_a_generated_dsn(path):
    options = {"passfile": path, "user": "kessai"}
    assert conninfo_to_dict(format_dsn(options)) == options


def test_serialised_topology_has_a_postgres_section_only_if_it_uses_postgres(tmp_path):
    topology = with_certificates(find("postgres-3node"), tmp_path)
    assert decode(dump(topology)) == topology
    embedded = find("renewed-3node")
    assert b"postgres" not in dump(embedded) + dump(embedded.settings("a1", Path()))


def test_two_site_postgres_requires_more_synchronous_standbys_than_one_site_has():
    """With two sites, a PostgreSQL commit waits for enough standbys to reach the other site."""
    assert synchronous_count(find("postgres-3node")) == 1
    assert synchronous_count(find("postgres-two-sites")) == 3


def test_temporary_cluster_never_uses_the_configured_external_database(tmp_path):
    topology = load(edited(tmp_path, 'dsn = "service=production"'))
    with opened(Kind.PROCESSES, topology, tmp_path / "run") as cluster:
        assert "production" not in cluster.topology.settings("a1", tmp_path).postgres.dsn
    with pytest.raises(NotAble, match="not docker"), opened(Kind.DOCKER, topology, tmp_path):
        pass


def test_files_named_in_the_postgres_dsn_are_copied_to_the_host(tmp_path):
    (tmp_path / "pgpass").write_text("secret")
    dsn = format_dsn({"passfile": tmp_path / "pgpass", "sslrootcert": "system"})
    files = relocate_dsn(replace(find("postgres-3node"), postgres=Postgres(dsn)), Path("/a1"))
    assert next(files) == ("postgres/passfile", b"secret")
    with pytest.raises(StopIteration) as end:
        next(files)
    options = conninfo_to_dict(end.value.value.database_dsn)
    assert options == {"passfile": "/a1/postgres/passfile", "sslrootcert": "system"}


@pytest.mark.parametrize(
    ("command", "tool"),
    [
        ("handover", "patronictl switchover"),
        ("site switch --to b", "patronictl failover"),
        ("pause", "patronictl pause"),
        ("new-disk a1", "patronictl reinit"),
        ("cutover next", "kessai database import"),
    ],
)
def test_embedded_only_command_on_postgres_names_the_database_tool_to_use(tmp_path, command, tool):
    """On PostgreSQL, a command meant for the built-in storage fails and names the tool to use."""
    result = kessai(*command.split(), "-t", str(edited(tmp_path, "")))
    assert result.exit_code != 0
    assert tool in result.output


@pytest.mark.soak(ci=True)
def test_init_creates_the_schema_or_reports_a_missing_database(tmp_path, postgres, empty_database):
    result = kessai("init", "-t", str(edited(tmp_path, f'dsn = "{empty_database} dbname=typo"')))
    assert result.exit_code == 1
    assert 'database "typo" does not exist' in result.output
    assert kessai("init", "-t", str(edited(tmp_path, f'dsn = "{empty_database}"'))).exit_code == 0
    assert postgres.execute("SELECT cluster FROM kessai.meta") == [("edited",)]


def test_init_needs_a_running_cluster_only_for_a_local_database(tmp_path, empty_database):
    for dsn, output in {"": "is not up", f'dsn = "{empty_database}"': "is up to date"}.items():
        file = edited(tmp_path, dsn)
        file.write_text(file.read_text().removeprefix('tls = "off"'))
        assert output in kessai("init", "-t", str(file)).output


def test_database_import_is_refused_if_old_and_new_topologies_share_an_address(tmp_path):
    new = str(edited(tmp_path, ""))
    (tmp_path / "a1").mkdir()
    old = ("--from", "renewed-3node", "--data", str(tmp_path))
    result = kessai("database", "import", *old, "-t", new)
    assert result.exit_code == 2
    assert "both use 127.0.0.1:7201" in result.output
