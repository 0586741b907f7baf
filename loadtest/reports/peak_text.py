"""The sentence about a load's peak."""

from deploy.bilingual import BilingualText
from loadtest.reports.request_tables import format_rate
from loadtest.reports.words import filled
from loadtest.verdicts.metrics import Metric
from loadtest.verdicts.peak import LoadPeak
from loadtest.verdicts.text import format_value


def describe_peak(peak: LoadPeak) -> BilingualText:
    """Say what was offered and served at the peak, and how quickly."""
    rates = format_rate(peak.served_per_s), format_rate(peak.offered_per_s)
    when = filled("peak_time", peak.time_of_day) if peak.time_of_day else ""
    if not peak.latency:
        return filled("load_peak_unserved", *rates, when)
    return filled("load_peak", *rates, when, format_value(Metric.P99, peak.latency[Metric.P99]))
