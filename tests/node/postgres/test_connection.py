"""Connection strings, privileges, TLS and the secrecy of passwords."""

import traceback
from contextlib import closing, suppress
from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st

from node.ledger.commands import Service, Type
from node.postgres import schema
from node.postgres.batch import Work
from node.postgres.connection import check_dsn, check_encryption, with_defaults
from node.postgres.errors import DatabaseError
from node.postgres.locks import LEDGER_LOCK
from node.postgres.session import Session
from tests.node.ledger.desk import Desk, approved
from tests.node.postgres.nodes import CLUSTER, writer
from tests.pki import minimal_pair
from tests.ports import free_port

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
def test_a_rejected_dsn_is_never_quoted(template):
    with pytest.raises(DatabaseError, match="DSN") as caught:
        check_dsn(template.format(SECRET))
    assert SECRET not in "".join(traceback.format_exception(caught.value))


PIECES = ["host=", "port=", "user=", "password=", "postgresql://", "%ff", *" '\\:/@?,=a1\0é"]


@settings(derandomize=True)
@given(st.lists(st.sampled_from(PIECES), max_size=8).map("".join))
def test_any_text_is_rejected_or_keeps_its_options(dsn):
    with suppress(DatabaseError):
        assert check_dsn(dsn).items() <= check_dsn(with_defaults(dsn)).items()
        assert "password" not in check_dsn(dsn)


def test_remote_servers_are_verified_by_default(monkeypatch):
    monkeypatch.delenv("PGSSLMODE", raising=False)
    assert "sslmode" not in with_defaults("host=127.0.0.1,::1,/run/postgresql")
    assert "sslmode=verify-full" in with_defaults("host=localhost,198.18.0.1")
    assert "sslmode=disable" in with_defaults("host=198.18.0.1 sslmode=disable")
    with pytest.raises(DatabaseError, match="sslmode=prefer"):
        check_encryption(SimpleNamespace(host="db", hostaddr="198.18.0.1", get_parameters=dict))


async def test_a_wrong_dsn_is_named(postgres, empty_database, tmp_path, monkeypatch):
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


async def test_failures_of_several_servers_read_the_same_in_any_order(empty_database):
    port, messages = free_port(), set()
    for hosts in ("127.0.0.1,127.0.0.2", "127.0.0.2,127.0.0.1"):
        dsn = f"{empty_database} host={hosts} port={port} load_balance_hosts=disable"
        with pytest.raises(DatabaseError) as caught:
            await writer(dsn).commit(Work())
        messages.add(str(caught.value))
    refused = f"{port}: Connection refused"
    assert messages == {f"PostgreSQL: 127.0.0.1:{refused}; 127.0.0.2:{refused}"}


async def test_a_lock_timeout_names_its_usual_cause(database):
    with (
        closing(await Session.open(database, 60_000)) as session,
        schema.exclusive_transaction(database),
        pytest.raises(DatabaseError, match="standby"),
    ):
        await session.execute(b"SET lock_timeout = 1", b"SELECT pg_advisory_lock(%d)" % LEDGER_LOCK)


async def test_an_unusable_password_file_is_named(empty_database, tmp_path):
    (tmp_path / "empty").touch(0o600)
    (tmp_path / "public").touch()
    (tmp_path / "public").chmod(0o644)
    for name, problem in {"typo": "is missing", "empty": "has no line", "public": "needs"}.items():
        dsn = f"{empty_database} passfile={tmp_path / name}"
        with pytest.raises(DatabaseError, match=f"/{name} {problem}"):
            schema.initialise(dsn, CLUSTER)
        with pytest.raises(DatabaseError, match=f"/{name} {problem}"):
            await writer(dsn).commit(Work())


async def test_each_missing_privilege_is_named_before_any_payment(postgres, empty_database):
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
        approved(*(await node.commit(Work([Desk().command(Service.CREDIT, Type.SALE)]))).answers)


async def test_large_batches_commit_over_verified_tls(postgres, database, tmp_path):
    ca, other = (minimal_pair(f"CN={name}", x509.BasicConstraints(True, 0)) for name in "AB")
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))])
    server, root = minimal_pair("CN=db", names, ca=ca), tmp_path / "root.crt"
    for name, content in (("server.crt", server.certificate_pem), ("server.key", server.key_pem)):
        (postgres.data / name).touch(0o600)
        (postgres.data / name).write_bytes(content)
    desk = Desk()
    work = Work([desk.command(Service.CREDIT, Type.SALE) for _ in range(1000)])
    node = writer(f"{database} sslmode=verify-full sslrootcert={root}")
    postgres.configure(ssl="on")
    try:
        root.write_bytes(other.certificate_pem)
        with pytest.raises(DatabaseError, match="certificate verify failed"):
            await node.commit(work)
        root.write_bytes(ca.certificate_pem)
        for replayed in (False, True):
            answers = (await node.commit(work)).answers
            assert {approved(each).replayed for each in answers} == {replayed}
    finally:
        node.close()
        postgres.configure(ssl="off")
