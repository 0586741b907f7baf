"""An archived date never looks empty or complete on the sales site."""

import pytest

from tests.deploy.sales.harness import DAY


@pytest.mark.soak(ci=True)
def test_archived_date_has_no_totals_and_no_download(harness):
    remaining = harness.pay(1234)
    assert 'id="net"' in harness.get(f"/?day={DAY}").text
    harness.archive()

    for day in (DAY, "2026-11-20"):
        page = harness.get(f"/?day={day}&lang=en").text
        assert 'id="archived"' in page
        assert (remaining.rrn in page) == (day == DAY)
        for absent in ('id="net"', 'id="services"', 'id="closes"', "sales.csv", "No transactions"):
            assert absent not in page
    download = harness.get(f"/sales.csv?day={DAY}&incomplete=allow&lang=ja")
    assert (download.status_code, "アーカイブ済み" in download.text) == (410, True)
    keys = (remaining.key, "T9.20261123.000001.0200", "T9.20261124.000001.0200")
    assert [harness.get(f"/transactions/{key}").status_code for key in keys] == [200, 410, 404]
    assert harness.get("/week?day=2026-11-25").text.count('class="archived"') == 5
