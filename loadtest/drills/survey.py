"""Probes service availability with one payment for each of the seven services."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from deploy.operations.cutover import VERIFY_TERMINALS
from loadtest.client import history_file
from loadtest.client.history import Result, ResultRecord
from loadtest.client.request import Dcc, Request, Type
from loadtest.client.services import OFFERED, Service, label
from loadtest.evidence.events import ServicesProbed
from loadtest.runs.watch import DrillFailed

HISTORIES: Final = "history-services-*.ndjson"
"""The evidence has one such history per round of probes."""

_TO_SELL_S: Final = 10.0


def one_of_each(round_: int, business_date: int, tag: str = "") -> tuple[Request, ...]:
    """One approvable request per service, each from its own terminal. `tag` separates runs."""
    return tuple(
        Request(
            "SHOP-SEVEN",
            f"{VERIFY_TERMINALS}{tag[:5]}{round_:03d}{service}",
            business_date,
            stan=1,
            service=service,
            type=service.facts.probe[0],
            amount_minor=service.facts.probe[1],
            card_token=f"tok-seven{tag}-{round_}-{service}",
            dcc=Dcc(13_340, "USD", "0.00667") if service is Service.DCC else None,
        )
        for service in OFFERED
    )


def reversals_of(requests: Iterable[Request]) -> tuple[Request, ...]:
    """The reversals of these, each from the same terminal."""
    return tuple(
        msgspec.structs.replace(each, type=Type.REVERSAL, stan=each.stan + 1, original_key=each.key)
        for each in requests
    )


Ask = Callable[[Sequence[Request], Path, float], None]
"""Sends requests with a timeout in seconds, and returns once the given history has the results."""


def probe_services(
    requests: Sequence[Request], history: Path, ask: Ask, within_s: float
) -> ServicesProbed:
    """Send the probes and report which were approved. Raises `DrillFailed` if none was sent."""
    ask(requests, history, within_s)
    if not history.exists():
        raise DrillFailed(f"the service probes were not sent within {within_s:.0f} s")
    return surveyed(requests, history_file.read([history]).heard)


def sell_and_reverse(round_: int, business_date: int, folder: Path, ask: Ask) -> Sequence[str]:
    """Send and then reverse one payment per service; return the failures."""
    sales = one_of_each(round_, business_date)
    refused: list[str] = []
    for name, requests in (("services", sales), ("reversals", reversals_of(sales))):
        history = folder / f"history-{name}-{round_}.ndjson"
        try:
            refused += probe_services(requests, history, ask, _TO_SELL_S).refused
        except DrillFailed as problem:  # the reversals must still be sent
            refused.append(str(problem))
    return refused


def min_services_available(folder: Path) -> int | None:
    """The minimum number of available services over all rounds; None if there were none.

    Raises `OSError`, `HistoryError`.
    """
    counts = []
    for path in sorted(folder.glob(HISTORIES)):
        heard = history_file.read([path]).final()
        counts.append(sum(_approved(last) for last in heard.values()))
    return min(counts, default=None)


def surveyed(requests: Iterable[Request], told: Iterable[ResultRecord]) -> ServicesProbed:
    """Summarise the final result of each probe."""
    last = {line.key: line for line in told}
    heard = [(request, last.get(request.key)) for request in requests]
    return ServicesProbed(
        tuple(Service(request.service).name for request, line in heard if _approved(line)),
        tuple(f"{label(each)}: {_heard(line)}" for each, line in heard if not _approved(line)),
    )


def _approved(last: ResultRecord | None) -> bool:
    return last is not None and last.result is Result.OK


def _heard(last: ResultRecord | None) -> str:
    if last is None:
        return "no response"
    reason = last.reply.reason if last.reply is not None else last.detail
    return f"{last.result}" + (f" ({reason})" if reason else "")
