"""Fixtures for all tests: a copy of the project, a shared etcd cluster and PostgreSQL server.

Hypothesis deadlines are disabled, because the machine may be busy.
"""

import fcntl
import gc
import os
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import settings

from deploy.signals import interrupt_on_signals
from node.postgres.locks import LEDGER_LOCK
from node.postgres.schema import initialise
from tests.deploy.runbooks import Checkout
from tests.etcd_cluster import EtcdCluster
from tests.postgres_server import PostgresServer

os.environ.pop("KESSAI_TOPOLOGY", None)  # it may name the developer's real cluster
os.environ["KESSAI_LANG"] = "en"  # whatever the developer's locale
os.environ["KESSAI_ALLOW_BUSY"] = "1"  # the other tests fill the machine
os.environ.setdefault("KESSAI_BALLAST_MIB", "0")  # thousands of data directories are made
# The test workers already fill the cores, and OpenBLAS threads spin while they wait for each other.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

# With thousands of collected tests on the heap, the default thresholds make collections dominate.
gc.set_threshold(50_000, 20, 20)

settings.register_profile("patient", deadline=None)
settings.load_profile("patient")


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker at a time import a test module, so that only the first one compiles it."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems() -> Generator[None, object, object]:
    """Let one worker at a time run Hypothesis's scan of the source, which the first one caches."""
    with Path(__file__).open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_finish() -> None:
    """Exclude the imported modules and collected tests from later garbage collections."""
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop() -> Generator[None, object, object]:
    """Turn termination signals into KeyboardInterrupt, so that fixtures clean up.

    This also enables SIGINT in a background job, for pytest and for its child processes.
    """
    with interrupt_on_signals():
        return (yield)


@pytest.fixture
def checkout(tmp_path: Path) -> Iterator[Checkout]:
    """A copy of the project in `tmp_path`, whose clusters are stopped after the test."""
    with closing(Checkout(tmp_path)) as made:
        yield made


@pytest.fixture(scope="session")
def session_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """The processes behind `shared_etcd`."""
    with EtcdCluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_etcd(session_etcd: EtcdCluster) -> Iterator[EtcdCluster]:
    """A three-member etcd. It is frozen between test modules, because its heartbeats cost CPU."""
    session_etcd.heal()
    yield session_etcd
    session_etcd.freeze()


@pytest.fixture
def etcd(shared_etcd: EtcdCluster) -> Iterator[EtcdCluster]:
    """The shared etcd cluster, restored to health after the test."""
    yield shared_etcd
    shared_etcd.heal()


@pytest.fixture(scope="session")
def postgres(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgresServer]:
    """A PostgreSQL server without standbys."""
    with PostgresServer(tmp_path_factory.mktemp("postgres")) as server:
        yield server


@pytest.fixture
def empty_database(postgres: PostgresServer) -> str:
    """The DSN of a database without Kessai's schema."""
    # The lock waits for a transaction that the previous test abandoned.
    postgres.execute(
        f"SELECT pg_advisory_lock({LEDGER_LOCK}); DROP SCHEMA IF EXISTS kessai CASCADE"
    )
    return postgres.dsn()


@pytest.fixture
def database(empty_database: str) -> str:
    """The DSN of an empty ledger of the cluster "tokyo"."""
    initialise(empty_database, "tokyo")
    return empty_database
