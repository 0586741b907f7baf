"""Alarms: what is wrong with a cluster, derived from its status. No I/O.

`types` declares the alarms, `cluster` collects them, and each other module covers one topic.
"""

from deploy.operations.alarms.cluster import alarms, faults, fresh, tolerates_node_loss

__all__ = ["alarms", "faults", "fresh", "tolerates_node_loss"]
