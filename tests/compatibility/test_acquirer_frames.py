"""An upgrade does not change the bytes that an acquirer receives, unless its operator agrees."""

import pytest
from msgspec.structs import replace

from deploy.clusters import ClusterError
from deploy.clusters.link_status import AcquirerStatus
from deploy.operations.original_time import check_restore, check_upgrade
from node.acquirers import iso8583
from node.acquirers.field_table import FieldTable
from node.host_profile import HostProfile
from node.ledger.acquired import lacks_payment_times
from node.ledger.commands import newest_format
from tests.compatibility import releases
from tests.compatibility.acquirer_frames import list_requests
from tests.deploy import small
from tests.deploy.local.test_line_record import REAL, TEST
from tests.deploy.reconciliation.trading_day import TradingDay

NEWEST = newest_format()


@pytest.mark.parametrize(
    ("release", "log_formats", "settings"),
    [
        ("e60fadf", (6, 6), {}),
        ("e60fadf", (6, NEWEST), {"original_time": False}),
        ("0.3.0", (8, NEWEST), {}),
        ("0.3.0", (NEWEST, NEWEST), {}),
        ("0.4.0", (9, NEWEST), {}),
        ("0.5.0", (9, NEWEST), {}),
        ("0.6.0", (9, NEWEST), {}),
        ("0.7.0", (9, NEWEST), {}),
        ("0.8.0", (9, NEWEST), {}),
        ("0.9.0", (9, NEWEST), {}),
    ],
)
def test_frames_are_those_that_the_release_sent(release, log_formats, settings):
    table = FieldTable(HostProfile(**settings))
    frames = [iso8583.encode_request(each, table).hex() for each in list_requests(log_formats)]
    assert frames == (releases.FOLDER / release / "frames.txt").read_text().split()


def nodes(log_format, *omits_original_time):
    return [
        small.status(
            f"a{number}",
            log_format=log_format,
            acquirers=(AcquirerStatus("cards", "127.0.0.1:8583", "up", omits_original_time=omits),),
        )
        for number, omits in enumerate(omits_original_time, 1)
    ]


def test_upgrade_is_refused_while_any_node_would_start_sending_the_time():
    with pytest.raises(ClusterError, match=r"cards.*original_time = false.*--send-original-time"):
        check_upgrade(REAL, nodes(6, True, False))
    check_upgrade(REAL, [*nodes(6, True, True), None])
    check_upgrade(TEST, nodes(6, False, False))
    for log_format in (5, 8):  # it has sent nothing yet, or sends the time already
        check_upgrade(REAL, nodes(log_format, False, False))


@pytest.mark.parametrize(("log_formats", "expected"), [((), False), ((6,), True), ((6, 8), False)])
def test_restore_recognises_a_ledger_that_has_sent_only_zeros(log_formats, expected):
    day = TradingDay()
    for day.ledger.log_format in log_formats:
        day.pay()
    assert lacks_payment_times(day.ledger.storage) == expected


def test_such_a_restore_is_refused_only_if_a_real_acquirer_would_get_the_time():
    with pytest.raises(ClusterError, match=r"cards.*--send-original-time"):
        check_restore(REAL)
    check_restore(TEST)
    check_restore(replace(REAL, acquirers=(replace(REAL.acquirers[0], original_time=False),)))
