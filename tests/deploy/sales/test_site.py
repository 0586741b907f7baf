import html
import re
import ssl
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from cryptography.hazmat.primitives.serialization import pkcs12
from msgspec.structs import replace

from coordinator.clocks import wall_ms
from coordinator.identity import Role, read_identity
from coordinator.tls import CERTIFICATE
from deploy.cli.console import current_topology
from deploy.cli.sales import enrol
from deploy.inputs.values import parse_datetime
from deploy.local.folder import Folder
from deploy.sales import certificates, source, transactions
from deploy.sales.source import rank_nodes
from node.ledger.commands import CardWrite, Service, Type
from node.timestamps import MAX_CLOCK_AHEAD_MS
from tests.deploy.merchants.samples import HOUR_MS, SECOND
from tests.deploy.sales.shop import DAY, open_shop
from tests.deploy.small import status, topology
from tests.node.driver.test_windows import code, put


def sums(page):
    return [re.search(f'id="{name}">([^<]*)', page.text)[1] for name in ("net", "closed", "open")]


def net(totals):
    return sum(each.captured_minor - each.voided_minor - each.refunded_minor for each in totals)


def test_totals_equal_the_terminals_closes_and_open_totals(shop):
    e_money = {"service": Service.E_MONEY}
    sale, mistake, hold = shop.pay(5000), shop.pay(700), shop.pay(900, Type.AUTHORISE)
    shop.pay(700, Type.VOID, original_key=mistake.key)
    shop.pay(333, card_token="tok-NOFUNDS51")
    closed = shop.close()
    shop.pay(1200, Type.REFUND, original_key=sale.key)
    shop.pay(800, Type.CAPTURE, original_key=hold.key)
    top_up = shop.pay(60, Type.TOP_UP, **e_money)
    shop.pay(0, Type.ADVICE, original_key=top_up.key, card_write=CardWrite.NOT_WRITTEN, **e_money)
    shop.pay(50, Type.REVERSAL, original_key="T0001.20261123.009999.0200")
    still_open = shop.run(shop.engine.interim("T0001", 0))
    shop.pay(77, business_date=20261122)
    assert (net(closed.totals), net(still_open.totals)) == (5000, -400)
    assert sums(shop.get("/")) == ["¥4,600", "¥5,000", "−¥400"]
    assert "¥5,000" in shop.get("/").text.partition('id="closes"')[2]
    nets = [int(row["net"]) for row in shop.rows()]
    assert nets == [5000, 700, 0, -700, 0, -1200, 800, 0, 60, -60]
    assert re.findall(r">([^<]*)</td></tr>", shop.get("/week").text)[:3] == ["¥4,600", "¥77", "¥0"]
    for query in ("find=¥5,000", f"find={sale.rrn.lower()}", "state=refunded&terminal=T0001"):
        assert [row["key"] for row in shop.rows(query)] == [sale.key]
    assert "has refund" in shop.get(f"/transactions/{sale.key}").text  # ¥1,200 of ¥5,000
    assert len(shop.rows("service=電子マネー")) == 2


def fail_write(shop, original, **sender):
    for result, fields in ((CardWrite.UNKNOWN, {}), (CardWrite.NOT_WRITTEN, sender)):
        fields.update(service=Service.E_MONEY, original_key=original.key, card_write=result)
        assert code(shop.pay(0, Type.ADVICE, **fields)) == "00"


def test_a_failed_card_write_is_undone_at_the_originals_terminal(shop):
    top_up = shop.pay(600, Type.TOP_UP, service=Service.E_MONEY)
    shop.close()
    fail_write(shop, top_up, terminal_id="A1")
    assert sums(shop.get("/")) == ["¥0", "¥600", "−¥600"]
    assert net(shop.close().totals) == -600
    assert sums(shop.get("/")) == ["¥0", "¥0", "¥0"]
    assert [row["net"] for row in shop.rows("terminal=T0001")] == ["0", "600", "-600"]


def test_a_failed_card_write_costs_the_merchant_that_reports_it_nothing(shop):
    top_up = shop.pay(4321, Type.TOP_UP, service=Service.E_MONEY)
    fail_write(shop, top_up, merchant_id="M2", terminal_id="X1")
    assert net(shop.close().totals) == 0
    assert sums(shop.get("/")) == sums(shop.get("/", "M2")) == ["¥0", "¥0", "¥0"]
    assert [(row["terminal"], row["amount"]) for row in shop.rows(merchant="M2")] == [("X1", "0")]


def test_points_are_not_added_to_yen(tmp_path):
    with open_shop(tmp_path) as shop:
        shop.pay(100)
        shop.pay(30, Type.EARN, service=Service.POINT)
        assert sums(page := shop.get("/"))[0] == "¥100"
        assert "30 pt" in page.text


def test_new_sales_do_not_shift_pages(shop, monkeypatch):
    monkeypatch.setattr(transactions, "PAGE_SIZE", 3)
    sold = [shop.pay(100, terminal_id=f"T{n % 2}").key for n in range(9)]
    seen, links = [], [""]
    while links:
        page = shop.get("/" + html.unescape(links[0])).text
        seen += re.findall('href="/transactions/([^"]*)', page)
        links = re.findall('rel="next" href="([^"]*)', page)
        shop.pay(100, terminal_id="T0")
    assert seen == sold[::-1]


def test_a_merchant_sees_only_its_own_data_on_a_terminal_that_changed_hands(shop):
    mine = shop.pay(100)
    shop.close()
    theirs = shop.pay(4321, merchant_id="M2")
    shop.close("M2")
    assert [row["key"] for row in shop.rows()] == [mine.key]
    assert [row["key"] for row in shop.rows(merchant="M2")] == [theirs.key]
    assert "4,321" not in shop.get("/?merchant=M2").text
    assert shop.get(f"/transactions/{mine.key}").status_code == 200
    foreign, missing = (shop.get(f"/transactions/{key}") for key in (theirs.key, "nothing"))
    assert (foreign.status_code, foreign.text) == (404, missing.text)


def test_only_a_valid_merchant_certificate_signs_in(shop):
    key = shop.pay(100).key
    anonymous = ssl.create_default_context(cafile=f"{shop.topology.tls}/cluster-ca.pem")
    gateway = shop.topology.credentials(Role.GATEWAY).to_connect()
    assert shop.get("/").status_code == 200
    shop.node_tls.revoke({"merchant/M0001": datetime.now(UTC)})
    for path in ("/", "/week", "/sales.csv", f"/transactions/{key}"):
        for context, why in ((anonymous, "no cert"), (gateway, "gateway/all"), (None, "revoked")):
            page = shop.get(path, verify=context)
            assert (page.status_code, why in page.text) == (403, True)
    assert shop.get("/", "M2").status_code == 200


def test_text_stays_text_and_errors_are_explained(tmp_path):
    with open_shop(tmp_path) as shop:
        sale = shop.pay(100, terminal_id="-A1", brand="-B2")
        (row,) = shop.rows()
        assert (row["terminal"], row["brand"], row["reference"]) == ("'-A1", "'-B2", f"'{sale.rrn}")
        for terminal in ("DEC-01", "MARKET-01", "TRUE"):
            shop.pay(1, terminal_id=terminal)
        assert [row["terminal"] for row in shop.rows("find=1")] == ["'DEC-01", "MARKET-01", "'TRUE"]
        for name, expected in {"find": 200, "terminal": 200, "day": 400, "state": 400}.items():
            page = shop.get(f'/?{name}="><script>')
            assert (page.status_code, "<script>" in page.text) == (expected, False)
        shop.run(shop.server.stop(0))
        assert shop.get("/").status_code == 503


def test_whatever_the_site_shows_or_exports_can_be_pasted_into_its_search(tmp_path):
    with open_shop(tmp_path) as shop:
        sale = shop.pay(5000, terminal_id="0001A")
        shop.pay(1200, Type.REFUND, original_key=sale.key)
        shop.pay(900, Type.AUTHORISE)
        shop.pay(30, Type.EARN, service=Service.POINT)
        rows = shop.rows()
        amounts = re.findall(r">([^<>]+)(?:</span>)?</td></tr>", shop.get("/").text)[:4]
        assert amounts == ["30 pt", "(¥900)", "−¥1,200", "¥5,000"]
        assert [shop.rows(f"find={each}") for each in amounts[::-1]] == [[row] for row in rows]
        for column in ("reference", "approval_code", "key"):
            assert shop.rows(f"find={rows[0][column]}") == rows[:1]
        assert shop.rows(f"terminal={rows[0]['terminal']}") == rows[:1]


def test_a_merchant_is_warned_before_its_certificate_expires(tmp_path):
    with open_shop(tmp_path) as shop:
        for days, warned in ((1, False), (80, True)):
            shop.now_ms = wall_ms() + days * 24 * HOUR_MS
            for path in ("/", "/week"):
                assert ("certificate expires" in shop.get(path).text) == warned


def test_a_stop_that_a_shortened_window_will_not_reach_is_not_announced(tmp_path):
    with open_shop(tmp_path, now_ms=at("00:00") - 1) as shop:
        assert shop.run(put(shop.engine, replace(SECOND, end_ms=at("01:00")))) == ""
        page = shop.get("/").text
        assert ("2017-06-12 00:00" in page, "2017-06-12 01:30" in page) == (True, False)


def test_connections_are_reused_until_the_sites_certificate_is_renewed(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "_STATUS_MAX_AGE_S", 0)
    with open_shop(tmp_path) as shop:
        monkeypatch.setattr(source, "Control", connect := Mock(wraps=source.Control))
        assert shop.get("/week").status_code == 200
        assert connect.call_count == 1
        old = certificates.site_credentials(shop.topology)
        (old.folder / CERTIFICATE).unlink()
        certificates.site_credentials(shop.topology)
        shop.node_tls.revoked = {old.identity.serial_key: datetime.now(UTC)}
        assert shop.get("/").status_code == 200


def test_a_local_cluster_of_the_same_name_does_not_replace_the_given_one(tmp_path, monkeypatch):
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


@pytest.mark.parametrize("engine", ["embedded", "postgres"])
def test_a_running_site_and_payments_stop_and_resume_in_the_second_night(
    request, tmp_path, monkeypatch, engine
):
    dsn = request.getfixturevalue("database") if engine == "postgres" else ""
    clock = [at("00:00") - 1]
    monkeypatch.setattr("node.timestamps.MAX_CLOCK_AHEAD_MS", 24 * HOUR_MS)  # trust the jumps
    # The database's own time is later, so the node's limit on it becomes the timestamp.
    monkeypatch.setattr("node.postgres.writer.wall_ms", lambda: clock[0] - MAX_CLOCK_AHEAD_MS)
    with open_shop(tmp_path, dsn, clock[0]) as shop:
        assert shop.run(put(shop.engine, SECOND)) == ""
        for now_ms, site, payment in SECOND_NIGHT:
            shop.now_ms = clock[0] = now_ms
            statuses = {shop.get(path).status_code for path in ("/", "/week", "/sales.csv")}
            assert (now_ms, statuses, code(shop.pay(100))) == (now_ms, {site}, payment)
        assert len(shop.rows(f"day={DAY}")) == 4


@pytest.mark.parametrize(("now_ms", "site", "payment"), SECOND_NIGHT)
def test_the_second_night_stops_the_site_before_payments(tmp_path, now_ms, site, payment):
    with open_shop(tmp_path, now_ms=now_ms) as shop:
        assert shop.run(put(shop.engine, SECOND)) == ""
        assert (shop.get("/").status_code, code(shop.pay(100))) == (site, payment)
        shop.run(shop.server.stop(0))
        assert ("2017-06-12 04:30" in shop.get("/sales.csv").text) == (site == 503)


def test_in_sync_standbys_are_read_first_and_a_halted_replica_never():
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


def test_the_browser_bundle_holds_the_merchants_certificate(tmp_path):
    with open_shop(tmp_path) as shop:
        bundle = certificates.browser_bundle(certificates.enrol(shop.topology, "M7"), "secret")
    _, certificate, _ = pkcs12.load_key_and_certificates(bundle, b"secret")
    assert read_identity(certificate).holder == "merchant/M7"
