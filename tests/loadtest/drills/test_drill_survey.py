"""Service availability probes against a fake settlement API."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from kessai_client.endpoints import Directory
from loadtest.client import history_file
from loadtest.client.batch import send_batch
from loadtest.client.history import Intent, Result, ResultRecord
from loadtest.client.history_file import Recorder
from loadtest.client.request import Request
from loadtest.client.services import Service
from loadtest.drills.control.survey import (
    min_services_available,
    probe_services,
    sell_and_reverse,
    service_probes,
)
from loadtest.evidence.events import ServicesProbed
from loadtest.runs.watch import DrillFailed
from tests.loadtest.fake_api import FakeSettlementApi
from tests.ports import free_addresses

(UNREACHABLE,) = free_addresses(1)
SEVEN = service_probes(1, 20261123)
HISTORY = "history-services-1.ndjson"


def survey(folder: Path, nodes: Directory, within_s: float = 20.0) -> ServicesProbed:
    return probe_services(SEVEN, folder / HISTORY, partial(send_batch, nodes), within_s)


def test_service_probes_cover_every_service_with_unique_keys_and_cards() -> None:
    """A drill's test payments cover every payment service, with no repeated key or card."""
    both = (*SEVEN, *service_probes(2, 20261123))
    assert {request.service for request in SEVEN} == set(Service) - {Service.ALL}
    assert len({request.key for request in both}) == 14
    assert len({request.card_token for request in both}) == 14


def test_all_seven_service_probes_are_sent_and_recorded_in_the_history(
    fake_api: FakeSettlementApi, tmp_path: Path
) -> None:
    found = survey(tmp_path, Directory(fake_api.endpoints))
    assert {key for _, key in fake_api.received} == {each.key for each in SEVEN}
    assert " ".join(found.offered) == "CREDIT UNIONPAY J_DEBIT E_MONEY POINT COUPON DCC"
    assert found.refused == ()
    assert min_services_available(tmp_path) == 7
    history = history_file.read([tmp_path / HISTORY])
    assert {each.request for each in history.intents} == set(SEVEN)
    assert history.unresolved() == ()


def test_cutover_payment_check_reverses_every_test_payment(
    fake_api: FakeSettlementApi, tmp_path: Path
) -> None:
    """The payment check used in a migration reverses each of its seven test payments."""
    send = partial(send_batch, Directory(fake_api.endpoints))
    assert sell_and_reverse(2, 20261123, tmp_path, send) == []
    assert sum(key.endswith(".0400") for key in fake_api.ledger) == 7


def test_service_probes_use_an_alternate_path_if_the_main_address_is_down(tmp_path: Path) -> None:
    with FakeSettlementApi(node_count=1) as fake_api:
        nodes = Directory((UNREACHABLE,), paths={UNREACHABLE: fake_api.endpoints})
        assert len(survey(tmp_path, nodes).offered) == 7


@pytest.mark.soak(ci=True)
def test_no_service_is_available_if_no_node_is_reachable(tmp_path: Path) -> None:
    found = survey(tmp_path, Directory((UNREACHABLE,)), within_s=0.5)
    assert found.offered == ()
    assert len(found.refused) == 7
    assert found.refused[0].startswith("CREDIT SALE: unknown")
    assert min_services_available(tmp_path) == 0


def test_service_probes_fail_if_unsent_and_count_only_recorded_approvals(
    tmp_path: Path,
) -> None:
    """A service counts as available only if its test payment was sent and approved."""
    with pytest.raises(DrillFailed, match="probes were not sent"):
        probe_services(SEVEN, tmp_path / HISTORY, lambda *given: None, 1.0)

    def approve_only_credit(requests: Sequence[Request], history: Path, within_s: float) -> None:
        credit = requests[0]
        with Recorder(history) as recorder:
            for request in requests:
                recorder.write(Intent(request.terminal, request.key, 0.0, 0.0, request))
            approval = ResultRecord(
                credit.terminal, credit.key, Result.OK, 0.0, 0.0, 9.0, 1, UNREACHABLE
            )
            recorder.write(approval)

    found = probe_services(SEVEN, tmp_path / HISTORY, approve_only_credit, 0.1)
    assert found.offered == ("CREDIT",)
    assert found.refused[0] == "UNIONPAY SALE: no response"
    assert min_services_available(tmp_path) == 1
