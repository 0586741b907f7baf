"""Alarms: what is wrong with a cluster, derived from its status. No I/O.

`types` declares the alarms, `cluster` collects them, and `causes` groups them for display.
Each other module covers one topic.
"""

from deploy.operations.alarms.cluster import alarms, faults
from deploy.operations.coordinator_reports import fresh

__all__ = ["alarms", "faults", "fresh"]
