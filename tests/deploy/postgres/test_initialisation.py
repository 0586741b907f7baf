"""`up` and `init` do not create a second schema for a cluster whose database was emptied."""

import pytest

from deploy.topology.postgres import Postgres
from node.postgres.binding import LEDGER_ID_FILE, bind
from tests.deploy.cli.test_initialisation import LocalCluster, clusters  # noqa: F401
from tests.waiting import until

SCHEMAS = "SELECT count(*) FROM pg_namespace WHERE nspname = 'kessai'"


@pytest.fixture
def emptied(tmp_path, postgres, empty_database):
    cluster = LocalCluster(tmp_path, postgres=Postgres(dsn=empty_database))
    cluster.run("up")
    until((cluster.root / "data/a1/alive").exists, "the node has run")
    cluster.run("down")
    bind(cluster.root / "data/a1", cluster.record.read())  # as its first payment does
    postgres.execute("DROP SCHEMA kessai CASCADE")
    return cluster


@pytest.mark.soak(ci=True)
def test_start_refuses_an_emptied_database_even_after_node_data_is_lost(emptied, postgres):
    """A cluster whose PostgreSQL ledger was emptied does not start over with an empty one."""
    lost_id = emptied.record.read()
    assert lost_id in emptied.run("init", status=1)
    emptied.lose("a1", "e1")
    assert "restore the database" in emptied.run("up", status=1)
    assert postgres.execute(SCHEMAS) == [(0,)]


@pytest.mark.soak
@pytest.mark.parametrize("how", ["option", "deleted binding"])
def test_new_ledger_option_or_deleted_id_file_lets_up_create_a_new_ledger(emptied, how):
    """`kessai up` replaces a lost PostgreSQL ledger only on the operator's explicit request."""
    lost_id = emptied.record.read()
    if how == "option":
        emptied.run("up", "--new-ledger")
    else:
        (emptied.root / "data/a1" / LEDGER_ID_FILE).unlink()
        emptied.run("up")
    assert emptied.record.read() not in ("", lost_id)
