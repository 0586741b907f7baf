"""Cluster coordination through etcd: membership, leader election and site failover.

`configuration` defines the in-sync sets. `session` maintains a node's lease, watch and record, and
runs its `election`. `site_switch` changes the active site, `event_log` stores events for operators,
and `monitor` is the coordinator process that detects a site failure.
"""
