"""Checks terminals, the status page and the sales site as a merchant would."""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import httpx
from msgspec.structs import replace

from deploy.clusters.directory import directory
from deploy.clusters.interface import Cluster
from loadtest.client import history_file
from loadtest.client.batch import send_batch
from loadtest.client.history import Result
from loadtest.client.request import Call, Request
from loadtest.drills.control.survey import service_probes
from loadtest.drills.steps.renewal.expectations import EXEMPT_TERMINALS, is_stopped
from node.ledger.commands import Service
from node.ledger.registry import Contract, Merchant
from node.ledger.windows import Act, Stop

TIMEOUT_S: Final = 20.0
_STOPPED: Final = "is stopped until"
_NO_CONTRACT: Final = "has no contract"


@dataclass
class TerminalProbe:
    """Sends each merchant's payments and closes. `approved` has a payment's key by merchant."""

    cluster: Cluster
    merchants: Mapping[str, Merchant]
    terminals: Mapping[str, Sequence[str]]
    business_date: int
    folder: Path
    approved: dict[str, str] = field(default_factory=dict)
    _numbers: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    def check(self, stops: Sequence[Stop]) -> Iterator[str]:
        """Send test requests, and describe each one that is wrongly accepted or refused.

        The merchants' contracts and the service stops in `stops` decide what is expected.
        """
        expected = dict(each for name in self.merchants for each in self._requests(name, stops))
        history = self.folder / f"probes-{next(self._numbers)}.ndjson"
        send_batch(directory(self.cluster.topology), list(expected), history, TIMEOUT_S)
        results = {each.key: each for each in history_file.read([history]).heard}
        for request, refusal in expected.items():
            got = results[request.key]
            wanted = Result.REFUSED if refusal else Result.OK
            if got.result is not wanted or refusal not in got.detail:
                what = Service(request.service).name if request.service else "close"
                yield f"{request.merchant} {what}: expected {wanted}, got {got.result} {got.detail}"
            elif request.service and not refusal:
                self.approved.setdefault(request.merchant, request.key)

    def _requests(self, name: str, stops: Sequence[Stop]) -> Iterator[tuple[Request, str]]:
        """Yield a merchant's test payments and day close, each with its expected refusal or ""."""
        contracts = self.merchants[name].contracts
        usable = {Contract.E_MONEY if each is Contract.TRANSIT_IC else each for each in contracts}
        ordinary = (each for each in self.terminals[name] if not each.startswith(EXEMPT_TERMINALS))
        terminal = next(ordinary, f"PROBE-{next(self._numbers)}")
        for each in service_probes(0, self.business_date):
            stan, refusal = next(self._numbers), "" if each.service in usable else _NO_CONTRACT
            token = f"tok-renewal-{stan}"
            payment = replace(each, merchant=name, terminal=terminal, stan=stan, card_token=token)
            yield payment, _STOPPED if is_stopped(stops, Act.PAY, [each.service]) else refusal
        close = Request(name, terminal, self.business_date, next(self._numbers), Call.CLOSE)
        yield close, _STOPPED if is_stopped(stops, Act.CLOSE, contracts) else ""


def check_status_page(page: httpx.Client, stops: Sequence[Stop]) -> Iterator[str]:
    """Describe each payment service whose state on the status page is wrong."""
    page.get("/").raise_for_status()
    shown = page.get("/status.json").raise_for_status().json()["services"]
    stopped = {each.name: [is_stopped(stops, Act.PAY, [each])] for each in Service}
    for act in (Act.CLOSE, Act.INTERIM):
        stopped[act] = [is_stopped(stops, act, [each]) for each in Service]
    stopped[Act.WEB] = [is_stopped(stops, Act.WEB, list(Service))]
    for name, parts in stopped.items():
        expected = "maintenance" if all(parts) else "limited" if any(parts) else "available"
        if (state := shown[name]["state"]) != expected:
            yield f"the status page shows {name} as {state}"


def check_sales_site(site: httpx.Client, key: str, stops: Sequence[Stop]) -> Iterator[str]:
    """Yield a problem unless a payment's web page returns 200, or 503 during maintenance."""
    expected = 503 if is_stopped(stops, Act.WEB, ()) else 200
    if (status := site.get(f"/transactions/{key}").status_code) != expected:
        yield f"the sales site returned {status} instead of {expected}"
