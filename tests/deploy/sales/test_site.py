import html
import re
import ssl
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.serialization import pkcs12
from msgspec.structs import replace

from coordinator.runtime.clocks import wall_ms
from coordinator.tls.connections import CERTIFICATE
from coordinator.tls.identity import read_identity
from coordinator.tls.names import Role
from deploy.cli.console import current_topology
from deploy.cli.sales import enrol
from deploy.inputs.values import parse_datetime
from deploy.local.folder import Folder
from deploy.sales import certificates, source, transactions
from deploy.sales.source import rank_nodes
from deploy.tls.certificates import create as create_certificates
from node.ledger.commands import CardWrite, Service, Type
from node.timestamps import MAX_CLOCK_AHEAD_MS
from tests.deploy.cases import soak_except
from tests.deploy.merchants.samples import HOUR_MS, SECOND
from tests.deploy.sales.harness import DAY, open_harness
from tests.deploy.small import status, topology
from tests.node.driver.test_windows import code, put

POSTGRES_IN_SOAK = pytest.mark.parametrize(
    "harness", soak_except(["embedded", "postgres"], "embedded"), indirect=True
)
"""Totals and merchant isolation cover the PostgreSQL reader in the default run."""


def sums(page):
    return [re.search(f'id="{name}">([^<]*)', page.text)[1] for name in ("net", "closed", "open")]


def net(totals):
    return sum(each.captured_minor - each.voided_minor - each.refunded_minor for each in totals)


@pytest.mark.soak(ci=True)
def test_sales_totals_equal_the_closed_and_open_terminal_totals(harness):
    """The sales site's totals match the terminals' own totals, before and after a daily close."""
    e_money = {"service": Service.E_MONEY}
    sale, mistake, hold = harness.pay(5000), harness.pay(700), harness.pay(900, Type.AUTHORISE)
    harness.pay(700, Type.VOID, original_key=mistake.key)
    harness.pay(333, card_token="tok-NOFUNDS51")
    closed = harness.close()
    harness.pay(1200, Type.REFUND, original_key=sale.key)
    harness.pay(800, Type.CAPTURE, original_key=hold.key)
    top_up = harness.pay(60, Type.TOP_UP, **e_money)
    harness.pay(
        0, Type.ADVICE, original_key=top_up.key, card_write=CardWrite.NOT_WRITTEN, **e_money
    )
    harness.pay(50, Type.REVERSAL, original_key="T0001.20261123.009999.0200")
    still_open = harness.run(harness.engine.read_interim_totals("T0001", 0))
    harness.pay(77, business_date=20261122)
    assert (net(closed.totals), net(still_open.totals)) == (5000, -400)
    assert sums(harness.get("/")) == ["¥4,600", "¥5,000", "−¥400"]
    assert "¥5,000" in harness.get("/").text.partition('id="closes"')[2]
    nets = [int(row["net"]) for row in harness.rows()]
    assert nets == [5000, 700, 0, -700, 0, -1200, 800, 0, 60, -60]
    assert re.findall(r">([^<]*)</td></tr>", harness.get("/week").text)[:3] == [
        "¥4,600",
        "¥77",
        "¥0",
    ]
    for query in ("find=¥5,000", f"find={sale.rrn.lower()}", "state=refunded&terminal=T0001"):
        assert [row["key"] for row in harness.rows(query)] == [sale.key]
    assert "has refund" in harness.get(f"/transactions/{sale.key}").text  # ¥1,200 of ¥5,000
    assert len(harness.rows("service=電子マネー")) == 2


def fail_write(harness, original, **sender):
    for result, fields in ((CardWrite.UNKNOWN, {}), (CardWrite.NOT_WRITTEN, sender)):
        fields.update(service=Service.E_MONEY, original_key=original.key, card_write=result)
        assert code(harness.pay(0, Type.ADVICE, **fields)) == "00"


@pytest.mark.soak(ci=True)
@POSTGRES_IN_SOAK
def test_top_up_not_written_to_the_card_is_reversed_at_its_original_terminal(harness):
    """A failed e-money top-up is deducted from the sales of the terminal that made it."""
    top_up = harness.pay(600, Type.TOP_UP, service=Service.E_MONEY)
    harness.close()
    fail_write(harness, top_up, terminal_id="A1")
    assert sums(harness.get("/")) == ["¥0", "¥600", "−¥600"]
    assert net(harness.close().totals) == -600
    assert sums(harness.get("/")) == ["¥0", "¥0", "¥0"]
    assert [row["net"] for row in harness.rows("terminal=T0001")] == ["0", "600", "-600"]


@pytest.mark.soak(ci=True)
@POSTGRES_IN_SOAK
def test_reporting_another_merchants_failed_top_up_leaves_own_sales_total_at_zero(harness):
    """Reporting that another shop's e-money top-up failed does not change one's own sales."""
    top_up = harness.pay(4321, Type.TOP_UP, service=Service.E_MONEY)
    fail_write(harness, top_up, merchant_id="M2", terminal_id="X1")
    assert net(harness.close().totals) == 0
    assert sums(harness.get("/")) == sums(harness.get("/", "M2")) == ["¥0", "¥0", "¥0"]
    assert [(row["terminal"], row["amount"]) for row in harness.rows(merchant="M2")] == [
        ("X1", "0")
    ]


def test_sales_page_totals_loyalty_points_separately_from_yen(tmp_path):
    with open_harness(tmp_path) as harness:
        harness.pay(100)
        harness.pay(30, Type.EARN, service=Service.POINT)
        assert sums(page := harness.get("/"))[0] == "¥100"
        assert "30 pt" in page.text


@pytest.mark.soak(ci=True)
@POSTGRES_IN_SOAK
def test_new_sales_do_not_shift_the_pages_of_the_transaction_list(harness, monkeypatch):
    monkeypatch.setattr(transactions, "PAGE_SIZE", 3)
    sold = [harness.pay(100, terminal_id=f"T{n % 2}").key for n in range(9)]
    seen, links = [], [""]
    while links:
        page = harness.get("/" + html.unescape(links[0])).text
        seen += re.findall('href="/transactions/([^"]*)', page)
        links = re.findall('rel="next" href="([^"]*)', page)
        harness.pay(100, terminal_id="T0")
    assert seen == sold[::-1]


@pytest.mark.soak(ci=True)
def test_a_merchant_sees_only_its_own_data_on_a_terminal_that_changed_hands(harness):
    """If a terminal moves to another merchant, neither merchant sees the other's sales."""
    mine = harness.pay(100)
    harness.close()
    theirs = harness.pay(4321, merchant_id="M2")
    harness.close("M2")
    assert [row["key"] for row in harness.rows()] == [mine.key]
    assert [row["key"] for row in harness.rows(merchant="M2")] == [theirs.key]
    assert "4,321" not in harness.get("/?merchant=M2").text
    assert harness.get(f"/transactions/{mine.key}").status_code == 200
    foreign, missing = (harness.get(f"/transactions/{key}") for key in (theirs.key, "nothing"))
    assert (foreign.status_code, foreign.text) == (404, missing.text)


@pytest.mark.soak(ci=True)
def test_sales_between_two_of_another_merchant_on_the_same_terminal_are_shown(harness):
    """If merchants A, B, then A again sell on one terminal, B sees exactly its own sale."""
    keys = []
    for merchant in ("M0001", "M2", "M0001"):
        keys.append(harness.pay(100, merchant_id=merchant).key)
        harness.close(merchant)
    assert [row["key"] for row in harness.rows(merchant="M2")] == keys[1:2]


@pytest.mark.soak(ci=True)
@POSTGRES_IN_SOAK
def test_sales_site_sign_in_requires_a_valid_merchant_certificate(harness):
    key = harness.pay(100).key
    anonymous = ssl.create_default_context(cafile=f"{harness.topology.tls}/cluster-ca.pem")
    gateway = harness.topology.credentials(Role.GATEWAY).client_context()
    assert harness.get("/").status_code == 200
    harness.node_tls.revoke({"merchant/M0001": datetime.now(UTC)})
    for path in ("/", "/week", "/sales.csv", f"/transactions/{key}"):
        for context, why in ((anonymous, "no cert"), (gateway, "gateway/all"), (None, "revoked")):
            page = harness.get(path, verify=context)
            assert (page.status_code, why in page.text) == (403, True)
    assert harness.get("/", "M2").status_code == 200


@pytest.mark.soak(ci=True)
def test_sales_site_escapes_user_text_and_returns_400_or_503_on_errors(tmp_path):
    with open_harness(tmp_path) as harness:
        sale = harness.pay(100, terminal_id="-A1", brand="-B2")
        (row,) = harness.rows()
        assert (row["terminal"], row["brand"], row["reference"]) == ("'-A1", "'-B2", f"'{sale.rrn}")
        for terminal in ("DEC-01", "MARKET-01", "TRUE"):
            harness.pay(1, terminal_id=terminal)
        assert [row["terminal"] for row in harness.rows("find=1")] == [
            "'DEC-01",
            "MARKET-01",
            "'TRUE",
        ]
        for name, expected in {"find": 200, "terminal": 200, "day": 400, "state": 400}.items():
            page = harness.get(f'/?{name}="><script>')
            assert (page.status_code, "<script>" in page.text) == (expected, False)
        harness.run(harness.server.stop(0))
        assert harness.get("/").status_code == 503


@pytest.mark.soak(ci=True)
def test_values_shown_or_exported_by_the_sales_site_work_as_search_terms(tmp_path):
    with open_harness(tmp_path) as harness:
        sale = harness.pay(5000, terminal_id="0001A")
        harness.pay(1200, Type.REFUND, original_key=sale.key)
        harness.pay(900, Type.AUTHORISE)
        harness.pay(30, Type.EARN, service=Service.POINT)
        rows = harness.rows()
        amounts = re.findall(r">([^<>]+)(?:</span>)?</td></tr>", harness.get("/").text)[:4]
        assert amounts == ["30 pt", "(¥900)", "−¥1,200", "¥5,000"]
        assert [harness.rows(f"find={each}") for each in amounts[::-1]] == [[row] for row in rows]
        for column in ("reference", "approval_code", "key"):
            assert harness.rows(f"find={rows[0][column]}") == rows[:1]
        assert harness.rows(f"terminal={rows[0]['terminal']}") == rows[:1]


@pytest.mark.soak(ci=True)
def test_a_merchant_is_warned_before_its_certificate_expires(tmp_path):
    with open_harness(tmp_path) as harness:
        for days, warned in ((1, False), (80, True)):
            harness.now_ms = wall_ms() + days * 24 * HOUR_MS
            for path in ("/", "/week"):
                assert ("certificate expires" in harness.get(path).text) == warned


def test_sales_site_omits_a_stop_scheduled_after_its_service_window_ends(tmp_path):
    """The sales site does not announce a service stop that would start after maintenance ends."""
    with open_harness(tmp_path, now_ms=at("00:00") - 1) as harness:
        assert harness.run(put(harness.engine, replace(SECOND, end_ms=at("01:00")))) == ""
        page = harness.get("/").text
        assert ("2017-06-12 00:00" in page, "2017-06-12 01:30" in page) == (True, False)


@pytest.mark.soak(ci=True)
def test_sales_site_reuses_node_connections_until_its_certificate_is_renewed(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "_STATUS_MAX_AGE_S", 0)
    with open_harness(tmp_path) as harness:
        monkeypatch.setattr(source, "Control", connect := Mock(wraps=source.Control))
        assert harness.get("/week").status_code == 200
        assert connect.call_count == 1
        old = certificates.site_credentials(harness.topology)
        (old.folder / CERTIFICATE).unlink()
        certificates.site_credentials(harness.topology)
        harness.node_tls.revoked = {old.identity.serial_key: datetime.now(UTC)}
        assert harness.get("/").status_code == 200


def test_sales_site_ignores_the_topology_of_another_cluster_with_the_same_name(
    tmp_path, monkeypatch
):
    """The sales website ignores a same-named topology with another certificate directory."""
    before, after = (replace(topology(), tls=str(tmp_path)) for _ in range(2))
    monkeypatch.setattr(Folder, "topology", lambda folder: after)
    other = replace(before, tls=str(tmp_path / "other"))
    assert (current_topology(before), current_topology(other)) == (after, other)


def at(clock):
    return round(parse_datetime(f"2017-06-12 {clock}").timestamp() * 1000)


SECOND_NIGHT = [
    (at("00:00") - 1, 200, "00"),
    (at("00:00"), 503, "00"),
    (at("01:30") - 1, 503, "00"),
    (at("01:30"), 503, "91"),
    (at("04:30") - 1, 503, "91"),
    (at("04:30"), 200, "00"),
]


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("engine", soak_except(["embedded", "postgres"], "embedded"))
def test_sales_site_and_payments_stop_and_resume_during_a_service_window(
    request, tmp_path, monkeypatch, engine
):
    dsn = request.getfixturevalue("database") if engine == "postgres" else ""
    clock = [at("00:00") - 1]
    monkeypatch.setattr("node.timestamps.MAX_CLOCK_AHEAD_MS", 24 * HOUR_MS)  # trust the jumps
    # The database's own time is later, so the node's limit on it becomes the timestamp.
    monkeypatch.setattr("node.postgres.writer.wall_ms", lambda: clock[0] - MAX_CLOCK_AHEAD_MS)
    with open_harness(tmp_path, dsn, clock[0]) as harness:
        assert harness.run(put(harness.engine, SECOND)) == ""
        for now_ms, site, payment in SECOND_NIGHT:
            harness.now_ms = clock[0] = now_ms
            statuses = {harness.get(path).status_code for path in ("/", "/week", "/sales.csv")}
            assert (now_ms, statuses, code(harness.pay(100))) == (now_ms, {site}, payment)
        assert len(harness.rows(f"day={DAY}")) == 4


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(("now_ms", "site", "payment"), soak_except(SECOND_NIGHT, SECOND_NIGHT[1]))
def test_staged_service_window_stops_the_sales_site_before_payments(
    tmp_path, now_ms, site, payment
):
    """In phased maintenance, the sales site closes first while payments are still accepted."""
    with open_harness(tmp_path, now_ms=now_ms) as harness:
        assert harness.run(put(harness.engine, SECOND)) == ""
        assert (harness.get("/").status_code, code(harness.pay(100))) == (site, payment)
        harness.run(harness.server.stop(0))
        assert ("2017-06-12 04:30" in harness.get("/sales.csv").text) == (site == 503)


def test_sales_site_prefers_in_sync_standbys_and_never_reads_from_a_halted_replica():
    statuses = {name: status(name) for name in ("a2", "b1", "b2")}
    statuses |= {"a1": status("a1", "leader", standby_in_sync=("b1/old", "b2/db2")), "a3": None}
    assert rank_nodes(statuses | {"b3": status("b3", "halted")}) == ["b2", "a2", "a1", "b1"]
    assert rank_nodes({"b1": status("b1", applied_index=1), "b2": status("b2")}) == ["b2", "b1"]


@pytest.mark.parametrize("merchant", ["髙橋商店", "M" * 16, "M42/T7"])
def test_enrol_refuses_an_id_that_no_merchant_can_have(merchant, monkeypatch):
    monkeypatch.setattr(certificates, "enrol", Mock(side_effect=AssertionError))
    result = CliRunner().invoke(enrol, [merchant, "-t", "one-site-3node"])
    assert result.exit_code == 2
    assert "expected 1 to 15 ASCII letters, digits and hyphens" in result.output


@pytest.mark.parametrize("legacy", [False, True])
def test_pkcs12_browser_bundle_holds_the_merchants_certificate(tmp_path, legacy):
    secured = replace(topology(), tls=str(tmp_path))
    create_certificates(tmp_path, secured)
    bundle = certificates.browser_bundle(certificates.enrol(secured, "M7"), "secret", legacy=legacy)
    triple_des, sha1 = bytes.fromhex("060a2a864886f70d010c0103"), bytes.fromhex("06052b0e03021a")
    assert (triple_des in bundle, sha1 in bundle) == (legacy, legacy)  # their object identifiers
    _, certificate, _ = pkcs12.load_key_and_certificates(bundle, b"secret")
    assert read_identity(certificate).holder == "merchant/M7"
