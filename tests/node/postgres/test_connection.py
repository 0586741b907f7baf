"""Connection strings, privileges, TLS and the secrecy of passwords."""

import select
import socket
import ssl
import traceback
from contextlib import closing, suppress
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st
from psycopg.errors import UndefinedObject

from node.ledger.commands import Service, Type
from node.postgres import schema, servers
from node.postgres.batch import Work
from node.postgres.connection import (
    SESSION_SETUP,
    check_dsn,
    check_encryption,
    connect,
    with_defaults,
)
from node.postgres.errors import DatabaseError
from node.postgres.locks import LEDGER_LOCK
from node.postgres.session import Session, ignore_warning
from tests.node.ledger.harness import LedgerHarness, approved
from tests.node.postgres.nodes import CLUSTER, writer
from tests.pki import minimal_pair
from tests.ports import free_port
from tests.waiting import until

SECRET = "hunter2"


@pytest.mark.parametrize(
    "template",
    [
        "host=localhost password={}",
        "host=localhost password = '{}",
        "user= password={}",
        "sslpassword={}",
        "host=localhost {}",
        "postgresql://u:{}@localhost/db",
        "postgresql://u:{}/x@localhost/db",
        "postgresql://u:1/{}@localhost/db",
        "postgresql://u:{}%zz@localhost/db",
        "postgresql://localhost/db?%70assword={}",
        "",
    ],
)
def test_dsn_error_never_contains_the_password(template):
    with pytest.raises(DatabaseError, match="DSN") as caught:
        check_dsn(template.format(SECRET))
    assert SECRET not in "".join(traceback.format_exception(caught.value))


PIECES = ["host=", "port=", "user=", "password=", "postgresql://", "%ff", *" '\\:/@?,=a1\0é"]


@settings(derandomize=True)
@given(st.lists(st.sampled_from(PIECES), max_size=8).map("".join))
def test_adding_defaults_to_any_valid_dsn_preserves_its_options(dsn):
    with suppress(DatabaseError):
        assert check_dsn(dsn).items() <= check_dsn(with_defaults(dsn)).items()
        assert "password" not in check_dsn(dsn)


def test_remote_postgres_servers_use_verify_full_tls_by_default(monkeypatch):
    monkeypatch.delenv("PGSSLMODE", raising=False)
    assert "sslmode" not in with_defaults("host=127.0.0.1,::1,/run/postgresql")
    assert "sslmode=verify-full" in with_defaults("host=localhost,198.18.0.1")
    assert "sslmode=disable" in with_defaults("host=198.18.0.1 sslmode=disable")
    with pytest.raises(DatabaseError, match="sslmode=prefer"):
        check_encryption(SimpleNamespace(host="db", hostaddr="198.18.0.1", get_parameters=dict))


@pytest.mark.soak(ci=True)
async def test_connection_error_names_the_dsn_problem_without_the_password(
    postgres, empty_database, tmp_path, monkeypatch
):
    services = tmp_path / "services"
    services.write_text(f"[wrong]\npassword={SECRET}\n")
    monkeypatch.setenv("PGSERVICEFILE", str(services))
    for option, named in {
        "": "kessai init",
        "dbname=missing": 'database "missing" does not exist',
        f"port={free_port()}": "refused",
        "service=missing": 'service "missing" not found',
        "service=wrong": "password authentication failed",
    }.items():
        with pytest.raises(DatabaseError, match=named) as caught:
            await writer(f"{empty_database} {option}").commit(Work())
        assert SECRET not in str(caught.value)
        assert postgres.password not in str(caught.value)


async def test_connection_error_message_is_independent_of_host_order(empty_database):
    port, messages = free_port(), set()
    for hosts in ("127.0.0.1,127.0.0.2", "127.0.0.2,127.0.0.1"):
        dsn = f"{empty_database} host={hosts} port={port} load_balance_hosts=disable"
        with pytest.raises(DatabaseError) as caught:
            await writer(dsn).commit(Work())
        messages.add(str(caught.value))
    refused = f"{port}: Connection refused"
    assert messages == {f"PostgreSQL: 127.0.0.1:{refused}; 127.0.0.2:{refused}"}


async def test_lock_timeout_error_mentions_the_standby_as_a_likely_cause(database):
    with (
        closing(await Session.open(database, 60_000, ignore_warning)) as session,
        schema.exclusive_transaction(database),
        pytest.raises(DatabaseError, match="standby"),
    ):
        await session.execute(b"SET lock_timeout = 1", b"SELECT pg_advisory_lock(%d)" % LEDGER_LOCK)


async def test_password_file_error_names_the_file_and_the_problem(empty_database, tmp_path):
    (tmp_path / "empty").touch(0o600)
    (tmp_path / "public").touch()
    (tmp_path / "public").chmod(0o644)
    for name, problem in {"typo": "is missing", "empty": "has no line", "public": "needs"}.items():
        dsn = f"{empty_database} passfile={tmp_path / name}"
        with pytest.raises(DatabaseError, match=f"/{name} {problem}"):
            schema.initialise(dsn, CLUSTER)
        with pytest.raises(DatabaseError, match=f"/{name} {problem}"):
            await writer(dsn).commit(Work())


async def test_each_missing_postgres_privilege_is_reported_before_any_payment(
    postgres, empty_database
):
    postgres.execute(f"CREATE ROLE limited LOGIN PASSWORD '{postgres.password}'")
    dsn = f"{empty_database} user=limited"
    with pytest.raises(DatabaseError, match="permission denied for database"):
        schema.initialise(dsn, CLUSTER)
    schema.initialise(empty_database, CLUSTER)
    for grant, named in {
        "USAGE ON SCHEMA kessai": "schema kessai",
        "SELECT, UPDATE ON kessai.meta": "table meta",
        "SELECT, INSERT, UPDATE ON kessai.payments": "table payments",
        "SELECT, INSERT, UPDATE ON kessai.ledger, kessai.writer": "table ledger",
        "USAGE ON kessai.batch_index": "sequence batch_index",
    }.items():
        with pytest.raises(DatabaseError, match=f"permission denied for {named}"):
            await writer(dsn).commit(Work())
        postgres.execute(f"GRANT {grant} TO limited")
    schema.initialise(dsn, CLUSTER)
    with closing(writer(dsn)) as node:
        approved(
            *(await node.commit(Work([LedgerHarness().command(Service.CREDIT, Type.SALE)]))).answers
        )


@pytest.fixture
def server_ca(postgres):
    """Turns TLS on, and gives the certificate of the CA that has signed the server's."""
    ca = minimal_pair("CN=A", x509.BasicConstraints(True, 0))
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    server = minimal_pair("CN=db", names, ca=ca)
    for name, content in (("server.crt", server.certificate_pem), ("server.key", server.key_pem)):
        (postgres.data / name).touch(0o600)
        (postgres.data / name).write_bytes(content)
    postgres.configure(ssl="on")
    yield ca.certificate_pem
    postgres.configure(ssl="off")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("is_system_ca", [False, True])
async def test_large_batches_commit_over_verified_tls(
    database, server_ca, tmp_path, monkeypatch, is_system_ca
):
    harness, root = LedgerHarness(), tmp_path / "root.crt"
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: SimpleNamespace(cafile=None))
    monkeypatch.setattr(servers, "SYSTEM_CA_FILES", (str(tmp_path / "missing"), str(root)))
    work = Work([harness.command(Service.CREDIT, Type.SALE) for _ in range(1000)])
    dsn = f"{database} sslmode=verify-full sslrootcert={'system' if is_system_ca else root}"
    with closing(writer(dsn)) as node:
        root.write_bytes(minimal_pair("CN=B", x509.BasicConstraints(True, 0)).certificate_pem)
        with pytest.raises(DatabaseError, match="certificate verify failed"):
            await node.commit(work)
        root.write_bytes(server_ca)
        for replayed in (False, True):
            answers = (await node.commit(work)).answers
            assert {approved(each).replayed for each in answers} == {replayed}
    with connect(dsn) as connection:
        assert connection.pgconn.ssl_in_use


@pytest.mark.soak(ci=True)
def test_hung_server_in_a_service_file_is_skipped(postgres, tmp_path, monkeypatch):
    """A hung PostgreSQL server that is listed in a libpq service file is skipped for the next."""
    dsn = f"service=kessai passfile={postgres.passfile} load_balance_hosts=disable"
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))

    def connected_port():
        with suppress(DatabaseError), connect(dsn) as connection:
            return connection.info.port

    with socket.create_server(("127.0.0.1", 0)) as hung:
        (tmp_path / "services").write_text(
            "[kessai]\nuser=postgres\ndbname=postgres\nhost=127.0.0.1,127.0.0.1\n"
            f"port={hung.getsockname()[1]},{postgres.port}\n"
        )
        # On a busy machine, the healthy server can miss its timeout too.
        assert until(connected_port, "the second server is tried") == postgres.port
        assert select.select([hung], [], [], 0)[0], "the hung server was tried first"


def test_session_disables_preset_statement_idle_and_transaction_timeouts(postgres):
    query = (
        "SELECT name, setting FROM pg_settings "
        "WHERE name IN ('statement_timeout', 'idle_session_timeout', 'transaction_timeout')"
    )
    names = dict(postgres.execute(query))
    assert {"statement_timeout", "idle_session_timeout"} <= names.keys()
    options = " ".join(f"-c {name}=1h" for name in names)
    with connect(f"{postgres.dsn()} options='{options}'") as connection:
        assert dict(connection.execute(query).fetchall()) == dict.fromkeys(names, "0")


def test_session_disables_transaction_timeout_if_postgres_supports_that_setting(postgres):
    """Session setup sets PostgreSQL's `transaction_timeout` to 0 if the server lists that setting.

    A temporary view lists it on any version. Before 17, the attempt to set it then fails.
    """
    with connect(postgres.dsn()) as connection:
        connection.execute("CREATE TEMP VIEW pg_settings AS SELECT 'transaction_timeout' AS name")
        if connection.info.server_version < 170_000:
            with pytest.raises(UndefinedObject, match="transaction_timeout"):
                connection.execute(SESSION_SETUP)
        else:
            connection.execute("SET transaction_timeout = '1h'")
            connection.execute(SESSION_SETUP)
            assert connection.execute("SHOW transaction_timeout").fetchone() == ("0",)
