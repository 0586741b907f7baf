"""Decides whether a site's disks are too slow (H4). No I/O; times are milliseconds.

Only the duration of an fsync counts, never the wait for one, so a queue of payments is no evidence.
Every node judges both sites from the same reports. The result therefore survives a change of
leader, which very slow disks cause by themselves (T10).

- A site is *slow* if an fsync has taken at least `slow_site_ms` for 5 s, on at least half of its
  running nodes. On a majority of the other site's, it must have taken less than that limit, and at
  most a quarter as long.
- A site is *fast again* once a majority of its running nodes have been below the limit for 5 s. A
  node counts as running until it has been silent or halted for 5 s.
- A node's *usual* fsync time is the best that it has kept up for about 1.5 s since it started or
  its site became active, whichever is later. It is no less than its worst time as the standby,
  unless the disk has become four times as fast. Its disk has *worsened* once it is slow at twice
  that time in the active site, and until it has been below that for 5 s or its site becomes active
  anew. A slow site has *failed* while at least half of its running nodes report this.
"""

import math
from collections.abc import Mapping
from statistics import median_high, median_low
from typing import Final

import msgspec

from node.health.detector import RATIO
from node.health.window import Window
from node.replication.messages import StorageReport

_INTERVALS: Final = 6
_INTERVAL_MS: Final = 990.0
"""Six medians span at least 5 s, because the first and the last need only half an interval each."""

SILENT_MS: Final = 5_000.0
"""A node counts as running until its reports have been missing for this long."""

_WORSE: Final = 2
"""A disk that only drifts across the limit has not worsened: its time must grow by this factor."""

_UNKNOWN: Final = StorageReport()


class SlowSite(msgspec.Struct, frozen=True):
    """A slow site's fsync time, and that of the other site."""

    site: str
    sync_ms: float
    other_site: str
    other_sync_ms: float

    def __str__(self) -> str:
        return (
            f"an fsync takes {self.sync_ms:.0f} ms, "
            f"against {self.other_sync_ms:.0f} ms in site {self.other_site}"
        )


class SlowSiteDetector:
    """One node's comparison of the two sites.

    A slow site only raises an alarm. It has *failed*, and is left and kept out of sync, while at
    least half of its disks have *worsened*: they became slow while the site was active, and take
    twice their `usual_ms`. Each node decides that for its own disk, and inherits no verdict.
    Disks of a constant speed therefore never fail, whatever restarts or moves.

    `evidence` shows that a site is slow now. `diagnosis` is the latest evidence, which remains
    while there is none, such as when the other site is down.
    """

    def __init__(self, node: str, sites: Mapping[str, str], limit_ms: float) -> None:
        """`sites` maps the names of all nodes to their sites. A `limit_ms` of 0 finds nothing."""
        self.evidence: SlowSite | None = None
        self.diagnosis: SlowSite | None = None
        self.usual_ms = math.inf
        """The best fsync time that this process has kept up since its site last became active."""
        self._standby_ms = 0.0
        self._has_worsened = False
        self._is_active = False
        self._node = node
        self._sites = sites
        self._site_names = sorted(set(sites.values()))
        self._is_enabled = limit_ms > 0 and len(self._site_names) == 2
        self._limit_ms = limit_ms
        self._syncs = Window(_INTERVALS, _INTERVAL_MS, median_low)
        self._slow_syncs = Window(_INTERVALS, _INTERVAL_MS, median_low)
        self._active_syncs = Window(8, 190.0, median_low)
        self._received: dict[str, tuple[StorageReport, float]] = {}
        self._running: dict[str, StorageReport] = {}  # empty unless the sites are being compared
        self._compared_since = 0.0

    @property
    def is_comparing(self) -> bool:
        """Whether a disk is slow somewhere. Only then must reports travel between the sites."""
        return bool(self._running)

    @property
    def has_failed(self) -> bool:
        """Whether at least half of the slow site's running nodes have a disk that has worsened."""
        if self.diagnosis is None:
            return False
        reports = self._reports_of(self.diagnosis.site).values()
        return 0 < len(reports) <= 2 * sum(report.has_worsened for report in reports)

    def record_sync(self, sync_ms: float, allowance_ms: float, now: float) -> None:
        """Record an fsync time, of which this node's own work may explain `allowance_ms`."""
        if self._is_enabled:
            self._syncs.add(sync_ms, now)
            self._active_syncs.add(sync_ms, now)
            self._slow_syncs.add(sync_ms if sync_ms >= self._limit_ms + allowance_ms else 0.0, now)

    def receive(self, peer: str, report: StorageReport, now: float) -> None:
        """Record a peer's report."""
        if self._is_enabled and not report.is_halted:
            self._received[peer] = report, now

    def report(self) -> StorageReport:
        """Build this node's report."""
        peak_ms = self._syncs.peak
        return StorageReport(
            slow_sync_ms=int(self._slow_syncs.sustained),
            peak_sync_ms=None if peak_ms is None else math.ceil(peak_ms),
            slow_site=self.diagnosis.site if self.diagnosis else "",
            has_worsened=self._has_worsened,
        )

    def update(self, active_site: str, now: float) -> None:
        """Compare the sites, and update the diagnosis."""
        self._judge_own_disk(is_active=active_site == self._sites[self._node])
        self._collect_reports(now)
        self.evidence = self._find_evidence() if self.is_comparing else None
        if self.diagnosis is not None and self._peak_ms(self.diagnosis.site) < self._limit_ms:
            self.diagnosis = None
        self.diagnosis = self.evidence or self.diagnosis

    def is_measured(self, site: str) -> bool:
        """Whether any node of `site` currently reports its fsync time."""
        return any(report.peak_sync_ms is not None for report in self._reports_of(site).values())

    def find_failed_nodes(self) -> frozenset[str]:
        """Name the slow nodes of the other site if it has failed, unless this one is slow too."""
        found = self.diagnosis
        own_site = self._sites[self._node]
        if not (found and self.has_failed) or found.site == own_site or self._slow_ms(own_site):
            return frozenset()
        return frozenset(
            node
            for node, report in self._reports_of(found.site).items()
            if (report.peak_sync_ms or 0) >= self._limit_ms
        )

    def _judge_own_disk(self, *, is_active: bool) -> None:
        """Decide whether this disk has worsened. In the standby site it can only recover."""
        if is_active and not self._is_active:
            self._active_syncs.clear()
            self.usual_ms = math.inf
        # The fault for which the site was left is not usual, unless it becomes active with it.
        if not self._is_active and (is_active or not self._has_worsened):
            self._standby_ms = max(self._standby_ms, self._syncs.sustained)
        self._is_active = is_active
        # Three intervals, so that neither one lucky fsync nor a takeover's writes set `usual_ms`.
        if is_active and self._active_syncs.intervals >= 3:
            recent_ms = self._active_syncs.peak or math.inf
            if RATIO * recent_ms > self._standby_ms:  # a quiet spell, and not a repair
                recent_ms = max(recent_ms, self._standby_ms)
            self.usual_ms = min(self.usual_ms, recent_ms)
        worse_ms = max(self._limit_ms, _WORSE * self.usual_ms)
        if (self._syncs.peak or 0) < worse_ms:
            self._has_worsened = False
        elif is_active and self._slow_syncs.sustained >= worse_ms:
            self._has_worsened = True

    def _collect_reports(self, now: float) -> None:
        """Gather the report of each running node, if any of them gives a reason to compare."""
        reports = {
            peer: report for peer, (report, at) in self._received.items() if now - at <= SILENT_MS
        }
        reports[self._node] = self.report()
        if not any(report.slow_sync_ms or report.slow_site for report in reports.values()):
            self._running = {}
            return
        if not self.is_comparing:
            self._compared_since = now
        if now - self._compared_since <= SILENT_MS:  # the first to report must not speak for all
            reports = dict.fromkeys(self._sites, _UNKNOWN) | reports
        self._running = reports

    def _find_evidence(self) -> SlowSite | None:
        """Return the site that is slow while the other is adequate and much faster, or None."""
        for site, other in (self._site_names, self._site_names[::-1]):
            slow_ms = self._slow_ms(site)
            if not slow_ms:
                continue
            other_ms = self._peak_ms(other)
            if other_ms < self._limit_ms and RATIO * other_ms <= slow_ms:
                return SlowSite(site, slow_ms, other, other_ms)
        return None

    def _slow_ms(self, site: str) -> float:
        """Return the lastingly slow fsync time that at least half of a site's nodes reach, or 0."""
        return median_high([each.slow_sync_ms for each in self._reports_of(site).values()] or [0])

    def _peak_ms(self, site: str) -> float:
        """Return the fsync time that a majority of a site has kept within; infinite if unknown."""
        peaks = [each.peak_sync_ms for each in self._reports_of(site).values()] or [None]
        return median_high([math.inf if peak_ms is None else peak_ms for peak_ms in peaks])

    def _reports_of(self, site: str) -> dict[str, StorageReport]:
        """Return the reports of a site's running nodes, by name."""
        return {node: each for node, each in self._running.items() if self._sites[node] == site}
