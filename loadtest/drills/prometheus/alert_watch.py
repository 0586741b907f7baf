"""Reads the state of a cluster's Prometheus alerts, for the steps that wait for them."""

import json
from collections.abc import Collection, Mapping

from loadtest.drills.prometheus.client import Alert, AlertRule, NoData, PrometheusClient


class AlertWatch:
    """Reads the alerts of the cluster named `cluster`. All methods raise `NoData`."""

    def __init__(self, client: PrometheusClient, cluster: str) -> None:
        self._client = client
        self._cluster = cluster
        self._initial_targets: dict[tuple[str, str], str] = {}

    def record_targets(self) -> None:
        """Remember which of the cluster's scrape targets are up. At least one must be."""
        self._initial_targets = self._fetch_live_targets()

    def require_targets(self, faulted: Collection[str]) -> None:
        """Raise `NoData` if Prometheus no longer scrapes a process that is not in `faulted`.

        An alert also ends when the metrics that it depends on are no longer scraped.
        """
        live = self._fetch_live_targets()
        for (job, instance), process in self._initial_targets.items():
            if (job, instance) not in live and process not in faulted:
                raise NoData(f"Prometheus cannot scrape {instance} ({job})")

    def fetch_alerts(
        self, name: str, labels: Mapping[str, str]
    ) -> tuple[list[Alert], list[AlertRule]]:
        """Return the pending and firing alerts with this name and these labels, and their rules.

        An alert with the `cluster` label of another cluster never matches.
        """
        rules = self._client.fetch_rules(name)
        alerts = [
            alert
            for rule in rules
            for alert in rule.alerts or ()
            if labels.items() <= alert.labels.items()
            and alert.labels.get("cluster", self._cluster) == self._cluster
        ]
        return alerts, rules

    def _fetch_live_targets(self) -> dict[tuple[str, str], str]:
        """Map the job and instance of each target that is up to its process name, if it has one."""
        samples = self._client.query(f"up{{cluster={json.dumps(self._cluster)}}} == 1")
        labels = (each.metric for each in samples)
        return {
            (each.get("job", ""), each.get("instance", "")): each.get("node", "") for each in labels
        }
