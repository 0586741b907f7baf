"""Adds the alerts that Prometheus fired to an incident's timeline."""

import json
from collections.abc import Iterator
from typing import Final

from deploy.incident.model import ALERTS, OPERATOR_HOST, Collected, Entry, Kind, Request
from loadtest.drills.prometheus.client import NoData, PrometheusClient, Series

_MIN_STEP_S: Final = 5
_MAX_STEPS: Final = 2000
_HIDDEN_LABELS: Final = ("__name__", "alertname", "alertstate", "cluster")


def read_alerts(url: str, cluster: str, request: Request, collected: Collected) -> None:
    """Add an entry for the start and the end of each of the cluster's alerts. Raises `NoData`."""
    client, name = PrometheusClient(url), json.dumps(cluster)
    since_s, until_s = request.since_ms // 1000, request.until_ms // 1000
    step_s = max(_MIN_STEP_S, (until_s - since_s) // _MAX_STEPS)
    # Otherwise, the wrong server would look like one on which nothing fired.
    if not client.query_range(f"count(up{{cluster={name}}})", since_s, until_s, step_s):
        raise NoData(f"{url} has no samples of the cluster {cluster} in this time range")
    firing = f'ALERTS{{alertstate="firing"}} unless ALERTS{{cluster!="", cluster!={name}}}'
    found = client.query_range(firing, since_s, until_s, step_s)
    for series in found:
        for at_s, kind, change in _find_changes(series, since_s, step_s):
            labels = (f"{k}={v}" for k, v in series.metric.items() if k not in _HIDDEN_LABELS)
            text = f"{series.metric.get('alertname')} {change}: {' '.join(labels)}"
            at_ms = max(request.since_ms, at_s * 1000)
            if at_s <= until_s:
                collected.entries.append(
                    Entry(
                        at_ms=at_ms,
                        host=OPERATOR_HOST,
                        process="prometheus",
                        kind=kind,
                        event="alert",
                        message=text,
                        origin="alerts",
                        logged_ms=at_ms,
                    )
                )
    collected.files[ALERTS] = [each.metric for each in found]


def _find_changes(series: Series, since_s: int, step_s: int) -> Iterator[tuple[int, Kind, str]]:
    """Yield the time, kind and description of each start and end in an alert's samples."""
    times = {round(at_s) for at_s, _ in series.values}
    for at_s in sorted(times):
        if at_s - step_s not in times:
            yield at_s, Kind.ALARM, "was already firing" if at_s == since_s else "fired"
        if at_s + step_s not in times:
            yield at_s + step_s, Kind.REPAIR, "stopped firing"
