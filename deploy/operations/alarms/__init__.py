"""Alarms: what is wrong with a cluster, derived from its status. No I/O.

`types` declares the alarms, `cluster` collects them, and `causes` groups them for display.
Each other module covers one topic.
"""

from deploy.operations.alarms.cluster import alarms, faults, fresh
from deploy.operations.alarms.redundancy import tolerates_node_loss

__all__ = ["alarms", "faults", "fresh", "tolerates_node_loss"]
