import re

import pytest

from deploy.sales.certificates import browser_bundle, enrol
from tests.deploy.sales.test_site import net
from tests.deploy.web.pages import LONG_MS, assert_accessible, browser

pytestmark = pytest.mark.soak

CELL_TEXTS = "rows => rows.map(row => Array.from(row.cells, cell => cell.innerText))"


def yen(text):
    return int(re.sub("[¥,]", "", text))


def test_10001_sales_are_listed_once_each_while_more_arrive(harness):
    """Paging through 10,001 sales in a browser shows each exactly once while new sales arrive."""
    terminals, sold = ("T1", "T2", "T3"), {}

    def sell(numbers):
        commands = [harness.command(100 + n, terminal_id=terminals[n % 3]) for n in numbers]
        return {
            r.rrn: c.amount_minor for r, c in zip(harness.submit(*commands), commands, strict=True)
        }

    for first in range(0, 10_001, 137):
        sold |= sell(range(first, first + 137))
        if first == 40 * 137:
            closed = sum(net(harness.close(terminal=each).totals) for each in terminals[:2])
    still_open = sum(
        net(harness.run(harness.engine.read_interim_totals(each, 0)).totals) for each in terminals
    )
    foreign = harness.pay(1, merchant_id="M2", terminal_id="X1")
    bundle = browser_bundle(enrol(harness.topology, "M0001"), "secret")
    with browser() as started:
        page = started.new_page(
            client_certificates=[{"origin": harness.url, "pfx": bundle, "passphrase": "secret"}],
            ignore_https_errors=True,
        )
        page.set_default_timeout(LONG_MS)
        page.goto(harness.url)
        shown = [yen(page.inner_text(f"#{name}")) for name in ("net", "closed", "open")]
        assert shown == [closed + still_open, closed, still_open]
        assert_accessible(page)
        listed = []
        while True:
            rows = page.locator("#transactions tbody tr").evaluate_all(CELL_TEXTS)
            listed += [(cells[-2], yen(cells[-1])) for cells in rows]
            if not (older := page.locator("a[rel=next]")).count():
                break
            sell(range(5))
            with page.expect_navigation():
                older.click()
        assert len(listed) == 10_001
        assert dict(listed) == sold
        assert sum(sold.values()) == closed + still_open
        for path, status in (
            (page.locator("#transactions a").get_attribute("href"), 200),
            (f"/transactions/{foreign.key}", 404),
            ("/week?lang=ja&theme=dark", 200),
            ("/?day=2020-01-01", 200),
        ):
            assert page.goto(harness.url + path).status == status
            assert_accessible(page)
