"""Probes service availability with one payment for each of the seven services."""

from collections.abc import Callable, Container, Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from deploy.operations.cutover import VERIFY_TERMINALS
from deploy.topology import Topology
from loadtest.client import history_file
from loadtest.client.history import Result, ResultRecord
from loadtest.client.request import Dcc, Request, Type
from loadtest.client.services import OFFERED, Service, label
from loadtest.evidence.events import ServicesProbed
from loadtest.evidence.requests import PROBE_MERCHANT, PROBE_TOKEN_PREFIX
from loadtest.runs.watch import DrillFailed

HISTORIES: Final = "history-services-*.ndjson"
"""The evidence has one such history per round of probes."""

_TO_SELL_S: Final = 10.0


def service_probes(round_: int, business_date: int, tag: str = "") -> tuple[Request, ...]:
    """Build one valid payment per service, each from its own terminal. `tag` separates runs."""
    return tuple(
        Request(
            PROBE_MERCHANT,
            f"{VERIFY_TERMINALS}{tag[:5]}{round_:03d}{service}",
            business_date,
            stan=1,
            service=service,
            type=service.facts.probe[0],
            amount_minor=service.facts.probe[1],
            card_token=f"{PROBE_TOKEN_PREFIX}{tag}-{round_}-{service}",
            dcc=Dcc(13_340, "USD", "0.00667") if service is Service.DCC else None,
        )
        for service in OFFERED
    )


def reversals_of(requests: Iterable[Request]) -> tuple[Request, ...]:
    """Build the reversal of each request, from the same terminal."""
    return tuple(
        msgspec.structs.replace(each, type=Type.REVERSAL, stan=each.stan + 1, original_key=each.key)
        for each in requests
    )


SendRequests = Callable[[Sequence[Request], Path, float], None]
"""Sends requests with a timeout in seconds, and returns once the given history has the results."""


def probe_services(
    requests: Sequence[Request], history: Path, send: SendRequests, within_s: float
) -> ServicesProbed:
    """Send a test payment per service, and report which were approved.

    Raises `DrillFailed` if none was sent.
    """
    send(requests, history, within_s)
    if not history.exists():
        raise DrillFailed(f"the service probes were not sent within {within_s:.0f} s")
    return summarise_probes(requests, history_file.read([history]).heard)


def sell_and_reverse(
    round_: int, business_date: int, folder: Path, send: SendRequests, omitted: Container[int] = ()
) -> Sequence[str]:
    """Send and then reverse one payment per service, but for `omitted`; return the failures."""
    sales = tuple(p for p in service_probes(round_, business_date) if p.service not in omitted)
    refused: list[str] = []
    for name, requests in (("services", sales), ("reversals", reversals_of(sales))):
        history = folder / f"history-{name}-{round_}.ndjson"
        try:
            refused += probe_services(requests, history, send, _TO_SELL_S).refused
        except DrillFailed as problem:  # the reversals must still be sent
            refused.append(str(problem))
    return refused


def min_services_available(folder: Path) -> int | None:
    """Return the fewest services approved in any round of probes; None without rounds.

    Raises `OSError`, `HistoryError`.
    """
    counts = []
    for path in sorted(folder.glob(HISTORIES)):
        results = history_file.read([path]).final()
        counts.append(sum(_is_approved(last) for last in results.values()))
    return min(counts, default=None)


def summarise_probes(
    requests: Iterable[Request], records: Iterable[ResultRecord]
) -> ServicesProbed:
    """List the services whose test payment was approved, and describe the other results."""
    last = {line.key: line for line in records}
    results = [(request, last.get(request.key)) for request in requests]
    return ServicesProbed(
        tuple(Service(request.service).name for request, line in results if _is_approved(line)),
        tuple(
            f"{label(each)}: {_describe_result(line)}"
            for each, line in results
            if not _is_approved(line)
        ),
    )


def _is_approved(last: ResultRecord | None) -> bool:
    """Whether a test payment's last result is an approval."""
    return last is not None and last.result is Result.OK


def _describe_result(last: ResultRecord | None) -> str:
    """Describe a test payment's final result, with the reason if there is one."""
    if last is None:
        return "no response"
    reason = last.reply.reason if last.reply is not None else last.detail
    return f"{last.result}" + (f" ({reason})" if reason else "")


def has_limited_site(topology: Topology) -> bool:
    """Whether a site offers only some services, and so refuses the others by design."""
    return any(site.services for site in topology.sites)
