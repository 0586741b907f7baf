"""A load test's page on paper."""

import pytest

from tests.deploy.web.pages import browser
from tests.loadtest.reports.test_load_outages import SITE_LOSS, report_on

pytestmark = pytest.mark.soak(ci=True)

# Columns are broken by the same code as pages, and unlike pages they can be measured.
MEASURE_OVERLAP = """height => {
    document.body.style.cssText = `columns: 680px auto; column-fill: auto; height: ${height}px`;
    const chart = [...document.querySelectorAll(".runs figure")].at(-1).getBoundingClientRect();
    const next = document.querySelector(".runs + .note").getClientRects()[0];
    return next.left > chart.right ? 0 : next.right < chart.left ? 1 : chart.bottom - next.top;
}"""


def test_charts_overlap_nothing_wherever_a_page_breaks_and_lanes_are_legible(tmp_path):
    report_on(tmp_path, SITE_LOSS)
    with browser() as chromium:
        tab = chromium.new_page(viewport={"width": 680, "height": 1000})
        tab.goto((tmp_path / "report.html").as_uri())
        tab.emulate_media(media="print")
        size_px = tab.locator(".timeline text.in").first.evaluate(
            "text => parseFloat(getComputedStyle(text).fontSize) * text.getScreenCTM().a"
        )
        assert size_px >= 10
        overlaps_px = [tab.evaluate(MEASURE_OVERLAP, height) for height in range(600, 1500, 25)]
        assert max(overlaps_px) <= 0
