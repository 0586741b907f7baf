"""`kessai certificates`, and what a gateway may do with its own."""

import itertools
import os
import re
import shutil
import ssl
from contextlib import suppress
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner, Result
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from coordinator.tls.connections import Credentials
from coordinator.tls.names import Role
from coordinator.tls.revocations import is_revoked, read_revocations
from coordinator.tls.trust import read_certificates
from deploy.cli.certificates import parse_holder, parse_serial
from deploy.clusters.etcd_health import healthy
from deploy.inputs.values import InputError
from deploy.local.folder import Folder
from deploy.local.processes import ProcessCluster
from deploy.tls import certificates
from deploy.topology import Site, load
from kessai import main
from kessai_wire import settlement_pb2 as pb
from kessai_wire.settlement_pb2_grpc import SettlementStub
from node.api.access import MAY_CALL
from node.settings import Gateway
from tests import pki
from tests.deploy import small
from tests.node.api import fake_server
from tests.waiting import until

ROOT = Path(__file__).resolve().parents[3]


def run(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["certificates", *arguments])


def test_certificate_check_passes_new_files_and_reports_swapped_or_missing_ones(
    tmp_path: Path,
) -> None:
    options = ("-t", "one-site-3node", "--folder", str(tmp_path))
    assert run("create", *options).exit_code == 0
    assert run("check", *options).exit_code == 0
    till = run("issue", "terminal/M42/T7", *options).output.strip()
    (tmp_path / "a1" / "certificate.pem").write_bytes(Path(till, "certificate.pem").read_bytes())
    (tmp_path / "a2" / "certificate.pem").unlink()
    found = run("check", *options)
    assert found.exit_code == 1
    assert re.search(r"a1 +was issued to terminal/M42/T7", found.output)
    assert re.search(r"a2 .*certificate.pem: No such file", found.output)
    assert re.search(r"a3 +ok", found.output)


def test_renewed_sales_website_certificate_keeps_its_host_names(tmp_path: Path) -> None:
    options = ("-t", "one-site-3node", "--folder", str(tmp_path))
    created = run("create", *options)
    assert run("renew", "--offline", *options).exit_code == 0
    assert "localhost" in str(read_certificates(tmp_path / "sales/certificate.pem")[0].extensions)
    assert "unchanged" not in created.output


def test_issuing_a_certificate_never_overwrites_that_of_another_holder(tmp_path: Path) -> None:
    options = ("-t", "one-site-3node", "--folder", str(tmp_path))
    assert run("create", *options).exit_code == 0
    for holder in ("watcher/a1", "gateway/operator", "terminal/a1/a2", "operator/e1"):
        assert run("issue", holder, *options).exit_code == 0
    for holder in ("node/a1", "terminal/M42", "terminal/../a1", "operator/../a1"):
        assert run("issue", holder, *options).exit_code == 2
    assert run("check", *options).exit_code == 0


def test_revoke_rejects_a_malformed_holder_name() -> None:
    """`certificates revoke` exits with 2 if the name of the certificate's owner is malformed.

    Otherwise the command would report a terminal as revoked that is not.
    """
    for holder in ("terminal/M42", "terminal/T7/M42/", "till/M42/T7", "node"):
        assert run("revoke", holder, "-t", "one-site-3node").exit_code == 2


def render_role_table() -> str:
    """Render the roles that may call each RPC as a Markdown table."""
    rows = ["| RPC | roles |", "|---|---|"]
    for method, roles in MAY_CALL.items():
        service, _, call = method[1:].partition("/")
        who = "all" if roles == frozenset(Role) else ", ".join(sorted(roles))
        rows.append(f"| {service.split('.')[-1]} {call} | {who} |")
    return "\n".join([*rows, "| any other | operator |"])


def test_documented_certificate_role_permissions_match_the_code() -> None:
    page = (ROOT / "docs" / "operations" / "certificates.md").read_text()
    assert render_role_table() in page


@pytest.fixture
def cli(tmp_path):
    """Runs `kessai certificates` on the directory `tls`, for a topology with one etcd member."""
    text = small.on_free_ports(ROOT / "deploy/topologies/one-site-3node.toml")
    path = tmp_path / "cluster.toml"
    path.write_text(f'tls = "{tmp_path}/tls"\n' + "[[etcd]]".join(text.split("[[etcd]]")[:2]))

    def invoke(*arguments, status=0):
        result = run(*arguments, "-t", str(path))
        assert result.exit_code == status, result.output
        return result.output

    invoke("create")
    return invoke


def test_a_terminal_id_belongs_to_one_merchant(cli, tmp_path):
    """A terminal id cannot get certificates for two different merchants."""
    cli("issue", "terminal/M42/T7")
    cli("issue", "terminal/M42/T7")
    assert "belongs to merchant M42" in cli("issue", "terminal/M43/T7", status=1)
    shutil.move(tmp_path / "tls/terminal/M42", tmp_path)
    cli("issue", "terminal/M43/T7")
    shutil.move(tmp_path / "M42", tmp_path / "tls/terminal")
    assert "belongs to merchant M42" in cli("check", status=1)


def test_client_certificate_is_also_written_as_separate_key_and_certificate_files(cli):
    own = Path(cli("issue", "terminal/M42/T7").strip())
    certificate, key = own / "client-cert.pem", own / "client-key.pem"
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(certificate, key)
    assert "PRIVATE" not in certificate.read_text()
    assert key.stat().st_mode & 0o777 == 0o600


def test_every_private_key_is_synced_with_a_private_mode(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor)))
    assert run("create", "-t", "one-site-3node", "--folder", str(tmp_path)).exit_code == 0
    modes = {each.st_ino: each.st_mode & 0o777 for each in synced}
    keys = [each for each in tmp_path.rglob("*.pem") if "PRIVATE KEY" in each.read_text()]
    assert {modes.get(key.stat().st_ino) for key in keys} == {0o600}


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("holder", ["terminal/M42/T7", "gateway/east", "watcher/night"])
def test_expiring_client_certificate_is_reported_until_it_is_renewed(cli, monkeypatch, holder):
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "DAYS", 1)
        cli("issue", holder)
    assert "certificates renew" in cli("create")
    assert f"{holder} expires on" in cli("check", status=1)
    cli("renew", "--offline")
    assert f"{holder} ok" in cli("check")


def test_certificate_check_fails_on_an_empty_directory_and_on_an_expiring_ca(
    cli, tmp_path, monkeypatch
):
    shutil.rmtree(tmp_path / "tls")
    assert "No such file" in cli("check", status=1)
    monkeypatch.setattr("deploy.tls.authority.CA_DAYS", 3)
    cli("create")
    assert "trusts a CA that expires" in cli("check", status=1)


def test_certificate_renewal_changes_no_file_if_the_revocation_list_is_unavailable(
    cli, tmp_path, monkeypatch
):
    monkeypatch.setattr("deploy.clusters.patience.TIMEOUT_S", 0.01)
    before = pki.snapshot(tmp_path / "tls")
    assert "--offline" in cli("renew", status=1)
    assert pki.snapshot(tmp_path / "tls") == before


@pytest.mark.soak(ci=True)
def test_revoke_warns_that_etcd_ignores_it_and_renew_skips_revoked_certificates(cli, tmp_path):
    """Revoking an etcd client certificate warns that etcd ignores it; renew skips revoked ones."""
    topology, saved = load(tmp_path / "cluster.toml"), tmp_path / "tls/revoked.json"
    stolen = Path(cli("issue", "terminal/M42/T7").strip())
    first, second = (
        Credentials(Path(cli("issue", "gateway/east").strip())).identity for _ in range(2)
    )
    before = pki.snapshot(stolen)
    with ProcessCluster(topology, tmp_path / "root", owned=True) as cluster:
        Folder(tmp_path / "root").prepare(topology, in_use=False)
        cluster.start(["e1"])
        until(lambda: healthy(topology.etcd_endpoints[0], topology.credentials()))
        assert "did you mean 'terminal/M42/T7'" in cli("revoke", "terminal/m42/t7")
        assert "Warning" not in cli("revoke", "terminal/M42/T7")
        assert "etcd ignores revocations" in cli("revoke", "watcher/all")
        cli("revoke", "gateway/east", "--serial", f"{first.serial:x}")
        assert is_revoked(first, read_revocations(saved))
        assert not is_revoked(second, read_revocations(saved))
        saved.unlink()  # as if they had been revoked from another host
        assert "gateway/east renewed" in cli("renew")
    assert "terminal/M42/T7 revoked" in cli("renew", "--offline")
    assert "terminal/M42/T7 revoked" in cli("check")
    assert pki.snapshot(stolen) == before


def test_tls_setting_off_and_tilde_are_not_taken_as_literal_directory_names(tmp_path, monkeypatch):
    """`tls = "off"` or `"~/certs"` never creates a directory literally named `off` or `~`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    sample = (ROOT / "deploy/topologies/one-site-3node.toml").read_text()
    for tls, status in (("off", 2), ("OFF", 2), ("~/certs", 0)):
        Path("t.toml").write_text(f'tls = "{tls}"\n{sample}')
        assert run("create", "-t", "t.toml").exit_code == status
    assert run("check", "-t", "t.toml", "--folder=~/certs").exit_code == 0
    assert {path.name for path in tmp_path.iterdir()} == {"home", "t.toml"}


@given(st.sampled_from(Role), st.text("aZ7-/.*# ", max_size=8))
def test_accepted_certificate_holder_name_round_trips_without_path_traversal(role, name):
    """A valid certificate owner name reparses to itself and stays inside the TLS directory."""
    with suppress(InputError):
        holder = parse_holder(f"{role.upper()}/{name}")
        assert parse_holder(str(holder)) == holder
        assert holder.file(Path("/tls")).resolve().is_relative_to("/tls")


@given(st.binary(min_size=1, max_size=20))
def test_certificate_serials_are_parsed_in_openssl_and_vault_formats(serial):
    for text in (serial.hex(":"), serial.hex("-"), f"serial={serial.hex().upper()}"):
        assert parse_serial(text) == int.from_bytes(serial)


# --- `[[gateways]]`, as a real node keeps to them -------------------------------------------------

REFUSED = grpc.StatusCode.PERMISSION_DENIED
OFTEN = grpc.StatusCode.RESOURCE_EXHAUSTED


def sale(shop: str, terminal: str, stan: int) -> pb.SettleRequest:
    return fake_server.sale(merchant_id=shop, terminal_id=terminal, stan=stan)


@pytest.mark.soak(ci=True)
def test_gateway_is_limited_to_its_own_terminals_and_its_call_rate(tmp_path: Path) -> None:
    """A gateway's calls are refused for terminals not assigned to it, or over its rate limit."""
    made_of = small.topology("gates")
    made_of = replace(
        made_of,
        tls="",
        copies_min=1,
        sites=(Site("a", made_of.nodes[:1]),),
        etcd=made_of.etcd[:1],
        gateways=(Gateway("east", ("M42/*", "M43/T7")), Gateway("slow", ("M42/*",), 0.5)),
    )
    with ProcessCluster(made_of, tmp_path, owned=True) as cluster:
        cluster.start()

        def connect(name: str) -> SettlementStub:
            own = certificates.issue(tmp_path / "certificates", "gates", Role.GATEWAY, name)
            credentials = Credentials(own).channel()
            return SettlementStub(grpc.secure_channel(made_of.nodes[0].terminals, credentials))

        east, unknown, slow = connect("east"), connect("west"), connect("slow")
        paid = [east.Settle(sale("M42", "T1", 1)), east.Settle(sale("M43", "T7", 1))]
        assert [each.outcome for each in paid] == [pb.OUTCOME_APPROVED] * 2
        assert east.Inquire(
            pb.InquireRequest(idempotency_key=paid[0].idempotency_key, merchant_id="M42")
        ).found
        strangers = (
            (east.Settle, sale("M43", "T8", 1)),
            (east.Close, pb.CloseRequest(merchant_id="M43", terminal_id="T8")),
            (east.Interim, pb.InterimRequest(merchant_id="M44", terminal_id="T7")),
            (east.Inquire, pb.InquireRequest(idempotency_key=paid[0].idempotency_key)),
            (unknown.Settle, sale("M42", "T1", 2)),
        )
        for call, request in strangers:
            with pytest.raises(grpc.RpcError) as refused:
                call(request)
            assert refused.value.code() is REFUSED
        sent = (
            pb.SettleStreamRequest(request_id=n, request=sale("M42", "T2", n)) for n in (1, 2, 3, 4)
        )
        assert [reply.request_id for reply in slow.SettleStream(sent)] == [1, 2, 3, 4]
        with pytest.raises(grpc.RpcError) as refused:
            any(not slow.Settle(sale("M42", "T3", stan)) for stan in itertools.count(1))
        assert refused.value.code() is OFTEN
